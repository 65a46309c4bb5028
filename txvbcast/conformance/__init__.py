"""Conformance tests for implementations of the wire protocol.

Each case starts the node under test as a child process, plays all other members and the clients over loopback, and
judges only what crosses the wire. Run the cases with ``vbcast conformance`` or ``trial txvbcast.conformance``. See
``docs/reference/conformance.md``.
"""
