"""Small helpers for clocks, threads, sockets and the host that every layer may use."""
