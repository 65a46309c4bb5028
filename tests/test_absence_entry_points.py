"""Tests that every way to announce an absence brings its policy to the master, on three embedded nodes."""

import contextlib
import json
import os
import shlex
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.internet.threads import deferToThread
from twisted.internet.utils import getProcessOutputAndValue

from tests.adapters.recording_sink import adapter_context
from tests.embedded_case import EmbeddedCase, reactor
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast import Unsafe
from txvbcast.adapters import BUILT_IN
from txvbcast.adapters.supervisor import LoadedAdapter
from txvbcast.admin_client.http_client import Api
from txvbcast.api.http.health import why_not_ready
from txvbcast.config import CHANGE_KINDS, PluginConfig
from txvbcast.node.absence import extension
from txvbcast.node.absence.policy import COPY, HOOK, OPERATOR, VMOTION
from txvbcast.wire.messages import NO_TRAITS

#: The time for which each member waits. The first gets the slot, and the second is forced or refused.
SLOT_WAIT_S = {2: WAIT_S, 3: 0.1}
MAIN = "from txvbcast.cli.main import main; main()"
_API = {"url": "https://127.0.0.1:1", "vm": "vm-1"}
#: The policy and options of each platform's adapter. None of them is started.
ADAPTERS = {
    "aws": (OPERATOR, {}),
    "azure": (OPERATOR, {}),
    "gce": (OPERATOR, {}),
    "logind": (OPERATOR, {}),
    "libvirt": (OPERATOR, {}),
    "cgroup": (OPERATOR, {"path": "/nonexistent"}),
    "qmp": (OPERATOR, {"socket": "unix:/nonexistent"}),
    "vmware": (VMOTION, {}),
    "proxmox": (COPY, {**_API, "vm": 100, "token_file": "/nonexistent"}),
    "vcenter": (COPY, {**_API, "user": "u", "password_file": "/nonexistent"}),
    "kubevirt": (COPY, {**_API, "namespace": "vms", "token_file": "/nonexistent"}),
}


class EntryPointTests(EmbeddedCase):
    timeout = 240

    async def begin_change(self, k: int, **flags: bool) -> None:
        await self.services[k - 1].begin_change("snapshot", 600.0, wait=SLOT_WAIT_S[k], **flags)

    async def block(self, k: int, **flags: bool) -> None:
        with contextlib.suppress(Unsafe):
            await self.stack.enter_async_context(
                self.services[k - 1].inactive("snapshot", wait=SLOT_WAIT_S[k], **flags)
            )

    async def post(self, k: int, **flags: bool) -> None:
        body = {"kind": "snapshot", "expected_ms": 600_000, "wait_ms": round(SLOT_WAIT_S[k] * 1000), **flags}
        api = Api(f"http://{self.configs[k - 1].listen.http}")
        await deferToThread(api.send, "POST", "/v1/inactive", body=body, wait_s=2 * WAIT_S)

    async def vbcast(self, words: str, k: int) -> None:
        """Start a command, and wait for its announcement. ``{file}`` exists until the votes have been counted."""
        file = Path(self.mktemp()).absolute()
        file.touch()
        arguments = ["-c", MAIN, "--node", str(self.configs[k - 1].listen.http)]
        arguments += shlex.split(words.format(wait=f"{SLOT_WAIT_S[k]}s", file=file))
        exited = getProcessOutputAndValue(sys.executable, arguments, os.environ, stdinBytes=b"<domain/>")
        self.stack.push_async_callback(lambda: exited)
        self.stack.callback(file.unlink)
        await self.until(lambda: exited.called or self.services[k - 1].driver.absences.in_progress())

    def sink(self, k: int, plugin: str, options: dict[str, Any]) -> tuple[Any, Any]:
        adapter = BUILT_IN[plugin].make(options, adapter_context(reactor))
        loaded = LoadedAdapter(plugin, PluginConfig(plugin, plugin, kinds=CHANGE_KINDS), adapter)
        return adapter, loaded.make_sink(self.services[k - 1].driver, reactor.seconds)

    async def platform(self, plugin: str, k: int) -> None:
        _, sink = self.sink(k, plugin, ADAPTERS[plugin][1])
        await sink.begin("snapshot", {"expected_s": 600}, "job", False)

    async def command_adapter(self, k: int, **flags: bool) -> None:
        line = json.dumps({"event": "begin", "id": "job", "kind": "snapshot", "facts": {"expected_s": 600}, **flags})
        adapter, sink = self.sink(k, "command", {"argv": ["sh", "-c", 'echo "$0"; exec cat >&2', line]})
        adapter.start(sink)
        self.stack.push_async_callback(maybeDeferred, adapter.stop)
        await self.until(sink.in_progress)

    async def check(self, *rows: tuple[Any, Any]) -> None:
        """Announce nodes 2 and 3 through each entry point, and check what the master has recorded."""
        await self.start()
        master, second, third = (service.driver for service in self.services)
        for announce, policy in rows:
            async with contextlib.AsyncExitStack() as self.stack:
                await announce(2)
                (first,) = second.absences.in_progress()
                absence = second.absences.find(first["change_id"])
                await absence.go
                await announce(3)
                # The master's verdict follows any loss of a vote, also where the entry point has refused node 3.
                await self.services[2].begin_change("custom", 600.0, holdable=False)
                await self.until(lambda: len(master.view.table.normal) == 1)
                recorded = len(master.view.table.voters), (master.view.table[2].traits or NO_TRAITS).keeps_votes
            self.assertEqual((*recorded, absence.notice.policy), (3, False, policy), announce)
            for driver in (second, third):
                for each in driver.absences.in_progress():
                    driver.absences.end(each["change_id"])
            await self.until(self.settled)

    async def test_apis_take_no_vote_and_ignore_keep_vote(self) -> None:
        ways = self.begin_change, self.block, self.post, self.command_adapter
        await self.check(
            *((way, OPERATOR) for way in ways), *((partial(way, keep_vote=True), OPERATOR) for way in ways)
        )

    @extended
    async def test_platform_adapters_send_their_policies(self) -> None:
        self.assertEqual(ADAPTERS.keys(), BUILT_IN.keys() - {"command", "pause"})
        installed = [name for name in ADAPTERS if name != "libvirt" or find_spec("libvirt")]
        await self.check(*((partial(self.platform, name), ADAPTERS[name][0]) for name in installed))

    @extended
    async def test_hooks_and_commands_send_their_policies_and_ignore_keep_vote(self) -> None:
        options = "--kind snapshot --expect 10m --wait {wait} --force"
        job = "-- sh -c 'while [ -e {file} ]; do sleep 0.1; done'"
        rows = (
            ("hook freeze --wait {wait}", HOOK),
            ("hook libvirt --bound 3s --expect 10m --state {file}.d guest migrate begin -", HOOK),
            (f"inactive begin {options}", OPERATOR),
            (f"inactive begin {options} --keep-vote", OPERATOR),
            (f"inactive run {options} {job}", OPERATOR),
            (f"inactive run {options} --keep-vote {job}", OPERATOR),
            (f"inactive begin {options} --copying", COPY),
            (f"inactive run {options} --copying {job}", COPY),
        )
        await self.check(*((partial(self.vbcast, words), policy) for words, policy in rows))

    async def test_copied_member_is_ready_on_both_ports_only_while_no_other_is_normal(self) -> None:
        await self.start()

        def statuses(k: int) -> list[int]:
            listen = self.configs[k - 1].listen
            return [Api(f"http://{address}").readiness(WAIT_S) for address in (listen.http, listen.etcd)]

        await self.post(2, copying=True)
        await self.post(3, copying=True)
        self.assertEqual(await deferToThread(statuses, 2), [503, 503])
        await self.services[0].begin_change("snapshot", 600.0, holdable=False)
        view = self.services[1].driver.view
        await self.until(lambda: view.master not in (0, 1) and not why_not_ready(view))
        while await deferToThread(statuses, 2) != [200, 200]:  # a handover between the other two may follow
            await self.until(lambda: not why_not_ready(view))
        self.assertEqual(await deferToThread(statuses, 1), [503, 503])

    async def test_block_extends_its_estimate(self) -> None:
        await self.start()
        async with self.services[1].inactive("snapshot") as absence:
            at_entry_s = absence.announced_s
            self.assertGreaterEqual(at_entry_s, extension.JOB_STEP_S)
            self.patch(extension, "JOB_STEP_S", 3 * at_entry_s)
            await self.until(lambda: absence.over or absence.announced_s >= extension.JOB_STEP_S)
            self.assertFalse(absence.over)
