"""``vbcast bench``: benchmarks that start real clusters and measure them."""
