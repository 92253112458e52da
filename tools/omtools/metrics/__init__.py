"""Metrics for Prometheus (docs/metrics.md). omdiscd counts, and this package formats and serves what it reports.

``exposition.py`` names the metrics, ``exporter.py`` is the HTTP server, and ``discovery.py`` lists the pool's nodes as scrape targets.
``alerts.yml`` and ``dashboard.json`` are the alert rules and the Grafana dashboard.
"""
