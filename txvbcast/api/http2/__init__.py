"""An HTTP/2 server (RFC 9113). This package knows nothing about gRPC."""
