"""Tests of reading passwords from stdin."""

import io
import sys
from codecs import BOM_UTF8

import click
from twisted.trial import unittest

from txvbcast.cli.access.user import read_current_password, read_password


class ByteOrderMarkTests(unittest.SynchronousTestCase):
    def give(self, content: bytes) -> None:
        self.patch(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))

    def test_new_password_loses_only_a_leading_mark(self) -> None:
        self.give(BOM_UTF8 + b"correct" + BOM_UTF8 + b"horse\r\n")
        self.assertEqual(read_password(), "correct\ufeffhorse")

    def test_mark_alone_is_rejected_and_does_not_remove_the_password(self) -> None:
        self.give(BOM_UTF8 + b"\r\n")
        self.assertIn("is empty", str(self.assertRaises(click.UsageError, read_password)))

    def test_current_password_keeps_the_mark_with_which_it_was_set(self) -> None:
        self.give(BOM_UTF8 + b"old\r\nnew\r\n")
        self.assertEqual((read_current_password(), read_password()), ("\ufeffold", "new"))
