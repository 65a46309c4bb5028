"""The option url_file, and the messages for an unsuitable driver or server."""

import os
from pathlib import Path

import psycopg
import pymysql
from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.polling import until
from tests.sql.support import Context, Seats, SqlCase, for_dialects, rows_of
from txvbcast.sql import mariadb
from txvbcast.sql.url import URL_FILE_BYTES_MAX, read_url

URL = "postgresql://app:secret@127.0.0.1/café"


class UrlFileTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.file = Path(self.mktemp()).absolute()

    def assert_rejected(self, path, problem):
        message = str(self.assertRaises(ValueError, Seats.make, "seats", {"url_file": path}))
        self.assertRegex(message, f"url_file.*{problem}")
        self.assertNotIn("secret", message)

    def test_surrounding_space_and_byte_order_marks_are_ignored(self):
        for text in (URL, f"{URL}\n", f"\r\n  {URL}\t\r\n\r\n"):
            for encoding in ("utf-8", "utf-8-sig"):
                self.file.write_bytes(text.encode(encoding))
                self.assertEqual(read_url(str(self.file)), URL)

    def test_unusable_content_is_rejected_without_being_shown(self):
        for content, problem in (
            (b"\n", "one line"),
            (f"{URL}\n{URL}".encode(), "one line"),
            (f"{URL}\0".encode(), "one line"),
            (URL.encode("latin-1"), "UTF-8"),
            (URL.encode("utf-16"), "save it as UTF-8"),
            (URL.encode().ljust(URL_FILE_BYTES_MAX + 1), "larger than"),
            (b"secret", "must begin with"),
            (b"mariadb://app:secret@127.0.0.1", "url is invalid"),
        ):
            self.file.write_bytes(content)
            self.assert_rejected(str(self.file), problem)

    def test_unusable_path_is_rejected(self):
        for path in ("seats.url", URL, None, 3):
            self.assert_rejected(path, "absolute path")
        self.assert_rejected(str(self.file), "No such file")
        os.mkfifo(self.file)
        self.assert_rejected(str(self.file), "not a regular file")


@for_dialects(globals(), "sqlite")
class UrlFile(SqlCase):
    async def test_manager_commits_to_the_database_that_the_file_names(self):
        database, file = self.seats(), Path(self.mktemp()).absolute()
        file.write_text(f"{database.url}\n")
        manager = Seats.make("seats", {"url_file": str(file)})
        self.addCleanup(lambda: Deferred.fromCoroutine(manager.stop()))
        await manager.start(Context("c1", 1))
        await self.submit(manager, b"a1 ann")
        self.assertEqual(rows_of(database), [("a1", "ann")])


class DriverTests(unittest.SynchronousTestCase):
    def test_old_driver_is_named_with_the_oldest_version_that_works(self):
        self.patch(pymysql, "VERSION", (1, 2, 0, "final"))
        self.patch(psycopg, "__version__", "3.0.18")
        for dialect, driver, oldest in (("mariadb", "pymysql 1.2.0", "1.2.1"), ("postgresql", "psycopg 3.0.18", "3.1")):
            error = self.assertRaises(ValueError, Seats, "seats", f"{dialect}://127.0.0.1/seats")
            self.assertRegex(str(error), f"{driver} .* is too old; .* {oldest} or newer")

    def test_oldest_drivers_that_work_are_accepted(self):
        self.patch(pymysql, "VERSION", (1, 2, 1, "final"))
        self.patch(psycopg, "__version__", "3.1")
        for dialect in ("mariadb", "postgresql"):
            self.assertEqual(Seats("seats", f"{dialect}://127.0.0.1/seats").name, "seats")

    def test_mysql_url_is_named(self):
        for scheme in ("mysql", "mysql+pymysql"):
            error = self.assertRaises(ValueError, Seats, "seats", f"{scheme}://127.0.0.1/seats")
            self.assertIn("MySQL is not supported", str(error))


@for_dialects(globals(), "mariadb")
class Server(SqlCase):
    async def outage(self):
        manager, starting = self.launch(self.seats().url)
        await until(lambda: manager.context.outage)
        starting.addErrback(lambda _: None).cancel()
        return manager.context.outage

    async def test_server_is_taken_for_mysql_only_if_it_lacks_both_the_name_and_a_setting(self):
        """Debian has no MySQL server, so its two differences are imitated."""
        renamed = self.patch(pymysql.Connection, "get_server_info", lambda _: "8.4.3")
        await self.start(self.seats())
        self.patch(mariadb, "_SET_UP", "SET unknown_setting = 1")
        self.assertIn("the server is MySQL 8.4.3, which is not supported", await self.outage())
        renamed.restore()
        self.assertIn("unknown_setting", await self.outage())
