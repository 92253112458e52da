"""``mosctl netboot``: nodes that boot from the network, run from memory and join the pool by themselves (docs/netboot.md)."""
