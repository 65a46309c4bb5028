"""An HTTP/2 server (RFC 9113), independent of the gRPC layer that uses it."""
