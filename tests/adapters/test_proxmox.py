"""The ``proxmox`` adapter against a mock, and the behaviour that it shares with the other management API adapters."""

import os
from typing import Any

from tests.adapters.fake_proxmox import TOKEN, FakeProxmox
from tests.adapters.management import OTHER_UUID, SWAPPED_UUID, UUID, HttpsServer, ManagementCase, Reply
from tests.adapters.recording_sink import step_of
from tests.security.certified import directory
from txvbcast.adapters import management_api, polling, smbios
from txvbcast.adapters.cloud_metadata import BODY_BYTES_MAX


class ProxmoxCase(ManagementCase):
    plugin = "proxmox"

    def setUp(self) -> None:
        super().setUp()
        self.patch(polling, "back_off_s", lambda _: 0.02)
        self.proxmox = FakeProxmox()
        self.proxmox.rejection_delay_s = 0  # tests/watcher/test_startup.py waits for it
        self.server = HttpsServer(self, self.certs, self.proxmox.respond)
        self.options["url"] = self.server.url
        self.secret_file.write_text(f"{TOKEN}\n")

    async def assert_watches_own_vm(self) -> None:
        await self.polled()
        self.assertEqual(self.sink.of("connected")[-1], (f"VM 103 at {self.server.url}",))


class LockTests(ProxmoxCase):
    async def test_migration_is_extended_until_the_lock_is_released(self) -> None:
        sink = self.start(length="45s")
        self.assertEqual(await self.absences(), [])
        self.proxmox.vm["lock"] = "migrate"
        await self.polled()
        self.assertEqual(sink.of("begin"), [("migrate_out", {"expected_s": 45.0}, "migrate", False, {})])
        self.assertEqual([step_of(self.adapter, "migrate", each) for each in (True, False)], [45.0, None])
        self.proxmox.vm.update(node="pve1", lock="")
        self.assertEqual((await self.absences(), sink.of("end")), ([], [("migrate", "done")]))

    async def test_only_a_snapshot_with_ram_is_announced(self) -> None:
        self.start()
        self.proxmox.snapshots.append({"name": "new", "snapstate": "prepare", "vmstate": 0})
        self.proxmox.vm["lock"] = "snapshot"
        self.assertEqual(await self.absences(), [])
        self.proxmox.snapshots[-1]["vmstate"] = 1
        self.assertEqual(await self.absences(), ["snapshot"])

    async def test_locks_under_which_the_guest_runs_are_no_absence(self) -> None:
        self.start()
        for lock in ("backup", "clone", "snapshot-delete"):
            self.proxmox.vm["lock"] = lock
            self.assertEqual(await self.absences(), [])

    async def test_fault_of_the_guest_or_its_host_ends_a_watchers_absence(self) -> None:
        self.proxmox.vm["lock"] = "migrate"
        sink = self.watch("103")
        for status in ("stopped", "io-error", "internal-error", "guest-panicked", "watchdog"):
            self.proxmox.vm["status"] = "running"
            self.assertEqual(await self.absences(), ["migrate_out"])
            self.proxmox.vm["status"] = status
            self.assertEqual(await self.absences(), [], status)
        self.proxmox.vm["status"] = "postmigrate"
        self.proxmox.offline = {"pve1"}
        self.assertEqual(await self.absences(), ["migrate_out"])
        self.proxmox.offline = {"pve2"}
        self.assertEqual((await self.absences(), sink.of("end")), ([], [("migrate", "failed")] * 6))

    async def test_guest_that_runs_ignores_its_outdated_status(self) -> None:
        self.proxmox.vm.update(lock="migrate", status="io-error")
        self.start(vm=103)
        self.assertEqual(await self.absences(), ["migrate_out"])

    async def test_absence_ends_when_the_vm_is_gone(self) -> None:
        self.proxmox.vm["lock"] = "migrate"
        sink = self.start(vm=103)
        await self.polled()
        self.proxmox.guests.remove(self.proxmox.vm)
        self.assertIn("does not list VM 103", await self.problem())
        self.assertEqual(sink.of("end"), [("migrate", "failed")])

    async def test_stale_lock_ends_at_the_limit_and_the_next_one_is_announced(self) -> None:
        self.proxmox.vm["lock"] = "migrate"
        sink = self.start(limit="1ms")
        await sink.until_called("end")
        self.assertEqual((await self.absences(), sink.of("end")), ([], [("migrate", "failed")]))
        self.proxmox.vm["lock"] = ""
        await self.polled()
        self.proxmox.vm["lock"] = "migrate"
        await sink.until_called("end", 2)

    async def test_absence_continues_while_the_api_is_unavailable(self) -> None:
        self.proxmox.vm["lock"] = "migrate"
        sink = self.start()
        await self.polled()
        self.server.respond = lambda *_: Reply(status=503)
        self.assertIn("returned status 503", await self.problem())
        self.assertEqual(sink.in_progress(), ("migrate",))
        self.proxmox.vm["lock"] = ""
        self.server.respond = self.proxmox.respond
        self.assertEqual(await self.absences(), [])


class SearchTests(ProxmoxCase):
    async def test_host_that_is_down_is_tried_once(self) -> None:
        self.proxmox.down.add("pve1")
        self.start()
        await self.assert_watches_own_vm()
        self.assertEqual((sum("/pve1/" in path for path in self.server.paths), self.sink.of("lost")), (1, []))

    async def test_search_is_repeated_when_the_own_host_is_unreachable(self) -> None:
        self.proxmox.down.add("pve2")
        self.start()
        self.assertIn("/nodes/pve2/qemu/103/config returned status 595", await self.problem())
        self.proxmox.down.clear()
        await self.assert_watches_own_vm()
        self.assertEqual(sum("/101/" in path for path in self.server.paths), 1)

    async def test_uuid_in_the_other_byte_order_matches(self) -> None:
        self.uuid_file.write_text(SWAPPED_UUID)
        self.start()
        await self.assert_watches_own_vm()

    async def test_sysfs_is_read_only_without_a_runtime_copy(self) -> None:
        smbios.SYS_PATH.parent.mkdir()
        smbios.SYS_PATH.write_text(OTHER_UUID)
        self.assertEqual(smbios.read_uuids(), (UUID, SWAPPED_UUID))
        self.uuid_file.write_text("")
        self.assertEqual(smbios.read_uuids()[0], OTHER_UUID)

    async def test_unreadable_uuid_needs_the_option_vm(self) -> None:
        self.uuid_file.unlink()
        self.start()
        self.assertRegex(await self.problem(), "cannot read this VM's SMBIOS UUID .*sys/product_uuid.*the option vm")
        self.start(vm=103)
        await self.assert_watches_own_vm()

    async def test_vm_with_a_new_id_is_found_again(self) -> None:
        self.start()
        await self.assert_watches_own_vm()
        self.proxmox.uuids[203] = UUID
        self.proxmox.vm["vmid"] = 203
        await self.polled()
        self.assertEqual(self.sink.of("connected")[-1], (f"VM 203 at {self.server.url}",))

    async def test_container_is_reported_as_not_covered(self) -> None:
        self.proxmox.vm["type"] = "lxc"
        self.start(vm=103)
        self.assertIn("103 is a container, whose pauses cannot be announced", await self.problem())

    async def test_missing_or_ambiguous_vm_is_reported(self) -> None:
        self.start(vm=999)
        self.assertIn("VM.Audit on /vms/999", await self.problem())
        self.proxmox.uuids[102] = UUID
        self.start()
        self.assertIn("'102' and '103' both have the SMBIOS UUID", await self.problem())
        self.proxmox.guests.clear()
        self.start()
        self.assertIn(f"found no VM with the SMBIOS UUID {UUID}", await self.problem())


class ConnectionTests(ProxmoxCase):
    async def test_server_of_another_ca_receives_no_request(self) -> None:
        self.start(ca_file=str(directory(self.folder / "other", "f" * 32).ca))
        self.assertRegex(await self.problem(), "not issued by a trusted CA.*CA file")
        self.assertEqual(self.server.paths, [])

    async def test_server_with_a_certificate_for_another_name_receives_no_request(self) -> None:
        server = HttpsServer(self, self.certs, self.proxmox.respond, "127.0.0.2")
        self.start(url=server.url)
        self.assertIn("check the URL and the CA file", await self.problem())
        self.assertEqual(server.paths, [])

    async def test_system_bundle_is_trusted_without_a_ca_file(self) -> None:
        os.environ["SSL_CERT_FILE"] = str(self.options.pop("ca_file"))  # setUp has replaced os.environ with a copy
        self.start()
        await self.assert_watches_own_vm()

    async def test_distributions_bundle_is_preferred_to_that_of_a_portable_python(self) -> None:
        os.environ.pop("SSL_CERT_FILE", None)
        self.patch(management_api, "_SYSTEM_BUNDLES", (str(self.folder / "missing"), str(self.options.pop("ca_file"))))
        self.start()
        await self.assert_watches_own_vm()

    async def test_replaced_token_is_used_without_a_restart(self) -> None:
        self.secret_file.write_text("a@pve!old=expired")
        self.start()
        self.assertIn("status 401; check that the credential", await self.problem())
        self.secret_file.write_text(f"\n{TOKEN}\r\n \t\n")
        await self.assert_watches_own_vm()

    async def test_rotated_token_is_used_before_the_old_one_is_rejected(self) -> None:
        def respond(path: str, headers: Any, body: str) -> Reply:
            if headers["Authorization"].endswith(rotated):
                self.proxmox.token = rotated
            return self.proxmox.respond(path, headers, body)

        rotated, self.server.respond = "a@pve!new=token", respond
        sink = self.watch("103")
        await self.polled()
        self.secret_file.write_text(rotated)
        await self.polled()
        self.assertEqual((self.proxmox.token, sink.of("lost")), (rotated, []))

    async def test_token_is_kept_while_its_file_is_empty_missing_or_stalled(self) -> None:
        sink = self.start()
        await self.polled()
        self.secret_file.write_text("")
        await self.polled()
        self.secret_file.unlink()
        await self.polled()
        os.mkfifo(self.secret_file)
        self.addCleanup(os.close, os.open(self.secret_file, os.O_RDWR))  # until then, a read waits
        await self.polled()
        self.assertEqual(sink.of("lost"), [])

    async def test_bad_responses_are_reported_without_their_content(self) -> None:
        for reply, expected in (
            (Reply(TOKEN, 403), "status 403"),
            (Reply(TOKEN), "invalid response"),
            (Reply(f'{{"data": "{TOKEN}"}}'), "invalid response"),
            (Reply(TOKEN, 302, {"Location": f"{self.server.url}/moved"}), "status 302"),
            (Reply(" " * (BODY_BYTES_MAX + 1)), "returned more than 1"),
        ):
            server = HttpsServer(self, self.certs, lambda *_, reply=reply: reply)
            self.start(url=server.url)
            problem = await self.problem()
            self.assertIn(expected, problem)
            self.assertNotIn("5ec4e7", problem)
        self.assertEqual(self.server.paths, [])

    async def test_oversized_response_is_not_read_to_its_end(self) -> None:
        self.patch(polling, "back_off_s", lambda _: 3600)
        self.server.respond = lambda *_: Reply(" " * BODY_BYTES_MAX, repeats=200)
        self.start()
        self.assertIn("returned more than 1", await self.problem())
        await self._disconnected()
        self.assertLess(self.server.bodies_sent, 100)

    async def test_bad_files_are_reported_without_their_content(self) -> None:
        bad = self.folder / "bad"
        for number, (option, content, expected) in enumerate(
            (
                ("token_file", None, "cannot read"),
                ("token_file", b"5ec4e7\nmore", "one line of text"),
                ("token_file", b"5ec4e7\xff", "one line of text"),
                ("token_file", b"5ec4e7" * 9000, "is larger than"),
                ("token_file", b"5ec4e7", "USER@REALM!ID=SECRET"),
                ("ca_file", b"5ec4e7", "PEM format"),
                ("ca_file", b"-----BEGIN CERTIFICATE-----\n5ec4e7\n-----END CERTIFICATE-----", "PEM format"),
            )
        ):
            path = bad.with_suffix(f".{number}")
            if content is not None:
                path.write_bytes(content)
            self.start(**{option: str(path)})
            problem = await self.problem()
            self.assertIn(expected, problem)
            self.assertNotIn("5ec4e7", problem)

    def test_invalid_options_are_rejected_without_quoting_a_credential(self) -> None:
        for option, value in (
            ("url", "http://127.0.0.1"),
            ("url", "https://127.0.0.1/api2"),
            ("url", "https://user:5ec4e7@127.0.0.1"),
            ("token_file", TOKEN),
            ("token", TOKEN),
            ("vm", "db"),
            ("length", "20ms"),
        ):
            message = str(self.assertRaises(ValueError, self.make, **{option: value}))
            self.assertTrue(message.startswith(f"{option}: "), message)
            self.assertNotIn("5ec4e7", message)
