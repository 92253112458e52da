"""Generates shell completion for all commands in bash, zsh and fish.

:mod:`~omdev.completion.model` extracts options and arguments from the commands' parsers, and one module per shell writes the script.
``python -m omdev.manual`` stores the scripts in ``omtools/completion``, so that `mosctl completion SHELL` only has to print one.
"""
