"""Tests of ``txvbcast.api.etcd``.

Where a later release corrects etcd 3.5.16, txvbcast follows the later one:

* 3.5.18: A watch that starts at the compaction revision receives that revision's deletions.
* 3.5.22: No progress notification is sent before the store has reached a watch's start revision.
* 3.5.24: A watch with a negative start revision is refused.
* 3.5.28: Permissions are checked for the operations of nested transactions.
"""
