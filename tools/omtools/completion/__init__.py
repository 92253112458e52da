"""Shell completion scripts for bash, zsh and fish, as package data. ``omdev.completion`` generates them; do not edit them by hand."""
