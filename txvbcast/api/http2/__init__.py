"""An HTTP/2 server (RFC 9113), independent of the gRPC layer that uses it.

gRPC sends the status of each call in trailers, which Twisted's HTTP/2 server cannot send, and the h2 library takes ten
times the CPU time per call.
"""
