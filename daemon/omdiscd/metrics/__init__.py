"""The node's metrics: what omdiscd counts, and the exporter process that serves it (docs/metrics.md).

``counters.py`` turns events and guest states into totals; :mod:`omdiscd.requests.metrics` adds the gauges.
``exporter_process.py`` keeps the exporter running. Formatting and HTTP are in :mod:`omtools.metrics`, so omdiscd imports neither.
"""
