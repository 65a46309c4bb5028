"""Small helpers for clocks, threads, sockets and machine identity. Any other package may import them."""
