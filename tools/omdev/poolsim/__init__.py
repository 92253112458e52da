"""Simulates gossip among thousands of nodes in one process: :mod:`mig.pool` on a virtual network, in virtual time, from a seed."""
