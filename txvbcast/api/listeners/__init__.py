"""Code that all client-facing ports share: TLS detection, authentication, and connection and memory limits."""
