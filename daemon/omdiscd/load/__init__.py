"""Measurements of this node: its processes, load and memory, and the capabilities of its kernel, CPU and CRIU.

Read ``sampler.py`` first: it keeps the node's gossip entry current. ``procscan.py`` reads /proc, ``resources.py`` reads cgroup limits
and measures speed, and ``node_facts.py`` probes the capabilities.
"""
