"""The machines under a simulated cluster: their resources, databases, stored logs and impairments."""
