"""The REST API, the ``/metrics`` endpoint and the routes of the dashboard."""
