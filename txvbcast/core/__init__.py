"""The consensus protocol as a pure state machine. ``Replica.step`` takes an input and returns effects.

The modules here are the entry point, the handlers that pass heartbeats and member events to many components, and the
views that other code reads. The components are in subpackages, which never import these modules. See 'The core' in
``docs/contributing/README.md``.
"""
