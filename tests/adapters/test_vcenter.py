"""The ``vcenter`` adapter, against a mock written from the vSphere API reference and against govmomi's simulator."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import fromstring

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.testing import MemoryReactorClock
from twisted.trial import unittest

from tests.adapters.management import SWAPPED_UUID, HttpsServer, ManagementCase, Reply
from tests.tiers import thorough
from txvbcast.adapters import polling, vcenter
from txvbcast.adapters.vcenter import KINDS
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.watcher.platforms import management_adapters

USER, PASSWORD = "watch@vsphere.local", "<5ec4e7> & {mö}"
GOPATH = Path("/usr/share/gocode")
GOVMOMI = GOPATH / "src/github.com/vmware/govmomi"


def envelope(content: str) -> str:
    return (
        '<e:Envelope xmlns:e="http://schemas.xmlsoap.org/soap/envelope/" '
        f'xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"><e:Body>{content}</e:Body></e:Envelope>'
    )


def fault(name: str) -> Reply:
    detail = f'<detail><{name}Fault xmlns="urn:vim25" xsi:type="{name}"/></detail>'
    return Reply(envelope(f"<e:Fault><faultstring>5ec4e7</faultstring>{detail}</e:Fault>"), 500)


def object_content(kind: str, name: str, properties: dict[str, str]) -> str:
    values = "".join(f"<propSet><name>{key}</name><val>{value}</val></propSet>" for key, value in properties.items())
    unset = "<propSet><name>runtime.question</name></propSet>" if kind == "VirtualMachine" else ""
    return f'<returnval><obj type="{kind}">{name}</obj>{unset}{values}</returnval>'


class FakeVCenter:
    """A vCenter with the VM ``vm-42``, whose UUID it has in the other byte order.

    :ivar tasks: the description ID and state of the VM's recent tasks, by task ID.
    :ivar properties: the VM's properties.
    :ivar idle_vms: further VMs, which have no tasks.
    """

    def __init__(self) -> None:
        self.tasks: dict[str, tuple[str, str]] = {}
        self.logins = 0
        self.session = "none"
        self.vm = "vm-42"
        self.idle_vms: list[str] = []
        self.properties = {"name": "db", "runtime.powerState": "poweredOn", "runtime.connectionState": "connected"}

    def respond(self, _path: str, headers: Any, body: str) -> Reply:
        (call,) = fromstring(body).find("{*}Body")
        method, result, extra = call.tag.removeprefix("{urn:vim25}"), "", {}
        match method, call.findtext("{*}_this"), headers["Cookie"] == self.session:
            case "RetrieveServiceContent", "ServiceInstance", _:
                result = (
                    "<returnval><propertyCollector>pc</propertyCollector><sessionManager>sm</sessionManager>"
                    "<searchIndex>si</searchIndex></returnval>"
                )
            case "Login", "sm", _:
                self.logins += 1
                if (call.findtext("{*}userName"), call.findtext("{*}password")) != (USER, PASSWORD):
                    return fault("InvalidLogin")
                self.session = f'vmware_soap_session="{self.logins}"'
                extra = {"Set-Cookie": f"{self.session}; Path=/; HttpOnly; Secure;"}
            case "FindByUuid", "si", True:
                result = f"<returnval>{self.vm}</returnval>" if call.findtext("{*}uuid") == SWAPPED_UUID else ""
            case "RetrieveProperties", "pc", True if (vm := call.findtext(".//{*}obj")) in self.idle_vms:
                result = object_content("VirtualMachine", vm, self.properties)
            case "RetrieveProperties", "pc", True:
                if call.findtext(".//{*}obj") != self.vm:
                    return fault("ManagedObjectNotFound")
                wanted = {each.text for each in call.iterfind(".//{*}pathSet")}
                properties = {key: value for key, value in self.properties.items() if key in wanted}
                result = object_content("VirtualMachine", self.vm, properties) + "".join(
                    object_content("Task", task, {"info.descriptionId": description, "info.state": state})
                    for task, (description, state) in self.tasks.copy().items()
                )
            case "RetrieveProperties", "pc", False:
                result = (
                    '<returnval><obj type="VirtualMachine">vm-42</obj><missingSet><path>name</path>'
                    '<fault><fault xsi:type="NotAuthenticated"/></fault></missingSet></returnval>'
                )
            case _:
                return fault("NotAuthenticated")
        return Reply(envelope(f'<{method}Response xmlns="urn:vim25">{result}</{method}Response>'), headers=extra)


class VCenterCase(ManagementCase):
    plugin = "vcenter"
    secret_option = "password_file"

    def setUp(self) -> None:
        super().setUp()
        self.patch(polling, "back_off_s", lambda _: 0.02)
        self.secret_file.write_bytes(f"{PASSWORD}\n".encode())
        self.options["user"] = USER


class MockTests(VCenterCase):
    def setUp(self) -> None:
        super().setUp()
        self.vcenter = FakeVCenter()
        self.server = HttpsServer(self, self.certs, self.vcenter.respond)
        self.options["url"] = self.server.url

    async def test_task_is_an_absence_only_while_it_runs(self) -> None:
        self.vcenter.tasks = {"t1": ("VirtualMachine.migrate", "success"), "t2": ("VirtualMachine.clone", "running")}
        sink = self.start()
        for description, kind, end, outcome in (
            ("VirtualMachine.createSnapshot", "snapshot", "success", "done"),
            ("vm.Snapshot.remove", "storage", "success", "done"),
            ("VirtualMachine.removeAllSnapshots", "storage", "success", "done"),
            ("VirtualMachine.consolidateDisks", "storage", "success", "done"),
            ("Drm.ExecuteVMotionLRO", "migrate_out", "error", "failed"),
        ):
            for state, expected in (("queued", []), ("running", [kind]), (end, [])):
                self.vcenter.tasks[f"task-{description}"] = (description, state)
                self.assertEqual(await self.absences(), expected)
            self.assertEqual(sink.of("end")[-1], (f"task-{description}", outcome))
        self.assertEqual((self.vcenter.logins, sink.of("lost")), (1, []))

    async def test_watcher_announces_no_task_while_the_vm_is_off_blocked_or_cut_off(self) -> None:
        self.vcenter.tasks["t1"] = ("VirtualMachine.createSnapshot", "running")
        sink, healthy = self.watch("vm-42"), self.vcenter.properties
        for key, value in (
            ("runtime.powerState", "poweredOff"),
            ("runtime.connectionState", "disconnected"),
            ("runtime.question", "<id>1</id>"),
        ):
            self.vcenter.properties = healthy
            self.assertEqual(await self.absences(), ["snapshot"])
            self.vcenter.properties = {**healthy, key: value}
            self.assertEqual(await self.absences(), [], key)
        self.assertEqual(sink.of("end"), [("t1", "failed")] * 3)

    async def test_guest_announces_its_task_while_its_host_is_disconnected(self) -> None:
        self.vcenter.tasks["t1"] = ("VirtualMachine.createSnapshot", "running")
        self.vcenter.properties["runtime.connectionState"] = "disconnected"
        self.start()
        self.assertEqual(await self.absences(), ["snapshot"])

    async def test_expired_session_is_replaced_without_ending_the_absence(self) -> None:
        self.vcenter.tasks["t1"] = ("VirtualMachine.relocate", "running")
        sink = self.start(vm="vm-42")
        await self.polled()
        self.vcenter.session = "expired"
        self.assertEqual(await self.absences(), ["migrate_out"])
        self.assertEqual((self.vcenter.logins, sink.of("lost"), sink.of("end")), (2, [], []))

    async def test_rejected_password_is_not_retried_at_once_but_a_new_one_is(self) -> None:
        self.patch(vcenter, "LOGIN_RETRY_S", 3600.0)
        self.secret_file.write_text("wrong")
        self.start()
        for _ in range(3):
            problem = await self.problem()
            self.assertIn("'InvalidLogin'; check the user name and the password", problem)
            self.assertNotIn("5ec4e7", problem)
        self.assertEqual(self.vcenter.logins, 1)
        (self.folder / "new").write_bytes(PASSWORD.encode())
        (self.folder / "new").replace(self.secret_file)
        await self.polled()

    async def test_watchers_check_waits_for_one_timeout_however_many_vms_share_the_session(self) -> None:
        clock = MemoryReactorClock()  # its connections never complete
        adapters = management_adapters("vcenter", self.options, ["vm-41", "vm-42", "vm-43"], clock)
        checking = Deferred.fromCoroutine(adapters.check())
        self.assertNoResult(checking)
        clock.advance(100)
        self.successResultOf(checking)
        self.assertEqual(clock.getDelayedCalls(), [])

    async def test_watchers_check_fails_only_if_no_vm_is_visible(self) -> None:
        await management_adapters("vcenter", self.options, ["vm-1", "vm-42"], reactor).check()
        with self.assertRaisesRegex(CommandError, "check the VM's ID"):
            await management_adapters("vcenter", self.options, ["vm-1", "vm-2"], reactor).check()

    async def test_vm_that_is_registered_again_is_found_again(self) -> None:
        sink = self.start()
        await self.polled()
        self.vcenter.vm = "vm-77"
        await self.polled()
        self.assertEqual((sink.of("connected")[-1], sink.of("lost")), ((f"VM vm-77 at {self.server.url}",), []))

    def test_retries_of_all_members_stay_below_five_in_three_minutes(self) -> None:
        for size in range(1, 10):
            members = range(2, 2 + 3 * size, 3)
            times = [0.0] * min(size, 4)  # the first attempts cannot be avoided
            for member in members:
                first_s, later_s = vcenter.login_delays_s(member, members)
                times += [first_s + later_s * attempt for attempt in range(10)]
            self.assertLess(max(sum(each <= other <= each + 180 for other in times) for each in times), 5, size)

    async def test_unknown_vm_is_reported_and_the_session_is_kept(self) -> None:
        self.start(vm="vm-7")
        for _ in range(2):
            self.assertIn("'ManagedObjectNotFound'; check the VM's ID", await self.problem())
        self.assertEqual(self.vcenter.logins, 1)

    async def test_invalid_xml_and_dtds_are_rejected(self) -> None:
        valid = envelope('<RetrieveServiceContentResponse xmlns="urn:vim25"/>')
        for body in ("<html>", "<html/>", f'<!DOCTYPE a [<!ENTITY b "c">]>{valid}'):
            self.start(url=HttpsServer(self, self.certs, lambda *_, body=body: Reply(body)).url)
            self.assertIn("invalid response to RetrieveServiceContent", await self.problem())


@thorough
class SimulatorTests(VCenterCase):
    """These tests need the Debian packages ``golang-go`` and ``golang-github-vmware-govmomi-dev``."""

    timeout = 900

    def setUp(self) -> None:
        if shutil.which("go") is None or not GOVMOMI.is_dir():
            raise unittest.SkipTest("Go or govmomi is not installed")
        super().setUp()

    def test_task_names_are_in_the_catalogue_of_a_real_vcenter(self) -> None:
        catalogue = (GOVMOMI / "simulator/vpx/task_manager.go").read_text()
        self.assertEqual([name for name in KINDS if f'"{name}"' not in catalogue], [])

    async def test_vm_is_found_and_its_tasks_are_announced(self) -> None:
        program, source = self.folder / "simulator", Path(__file__).with_name("vcenter_simulator.go")
        environment = {**os.environ, "GO111MODULE": "off", "GOPATH": str(GOPATH), "CGO_ENABLED": "0"}
        subprocess.run(["go", "build", "-gcflags=all=-N -l", "-o", program, source], env=environment, check=True)
        own = self.certs.files("node1")
        command = [program, own.certificate, own.key, USER, PASSWORD]
        simulator = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        self.addCleanup(simulator.communicate)
        url, uuid = simulator.stdout.readline().split()
        self.uuid_file.write_text(uuid)

        sink = self.start(url=url)
        self.assertEqual(await self.absences(), [])
        for number, (description, kind) in enumerate(KINDS.items(), 1):
            print(description, file=simulator.stdin)
            await sink.until(lambda: bool(sink.in_progress()))
            self.assertEqual(await self.absences(), [kind])
            print("end", file=simulator.stdin)
            await sink.until_called("end", number)
        self.assertEqual(({outcome for _, outcome in sink.of("end")}, sink.of("lost")), ({"done"}, []))

        self.start(url=url, user="nobody")
        self.assertIn("'InvalidLogin'", await self.problem())
