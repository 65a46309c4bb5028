"""Register the ``vbcast`` command with twistd.

This imports nothing from txvbcast, because an import error would silently hide the command.
"""

from twisted.application.service import ServiceMaker

vbcast = ServiceMaker("txvbcast", "txvbcast.tap", "Run a node of a txvbcast cluster.", "vbcast")
