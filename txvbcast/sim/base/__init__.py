"""The parts from which a simulated node and its cluster are built: time, CPU, network and records."""
