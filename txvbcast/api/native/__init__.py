"""The server side of the native (binary) client protocol."""
