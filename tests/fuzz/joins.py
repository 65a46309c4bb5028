"""Fuzz target for joining: the body of ``POST /v1/join`` from a client without credentials, and join tokens.

The signer has one invitation, whose secret is in some samples, so that the fuzzer also reaches the signing request.
"""

import base64
import json
import re
from hashlib import sha256
from random import Random
from typing import Any, Final

import attrs
from cryptography.hazmat.primitives.asymmetric import ed25519

from tests import fuzz
from tests.api.fake_node import FakeNode
from tests.config.test_file import LEAST
from tests.fuzz import logins
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_loggable
from tests.security.test_contexts import NOW, ONE, RACK
from txvbcast.api.http.app import HttpApi
from txvbcast.api.http.enrolment import EnrolmentRequests
from txvbcast.config.file import parse
from txvbcast.node.enrolment import Enrolment
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.files import decode_certificates
from txvbcast.security.identity import NodeIdentity, principal_of
from txvbcast.security.invitations import Invitation
from txvbcast.security.join_token import JoinToken, parse_token
from txvbcast.security.signing_requests import signing_request
from txvbcast.wire.messages import Role

SECRET: Final = b"sixteen  bytes!!"
TOKEN: Final = JoinToken(9, "192.0.2.1:8412", 8410, bytes(32), SECRET)

_INVITATION: Final = Invitation(TOKEN.node_id, Role.MEMBER, sha256(SECRET).digest(), int(NOW.timestamp()) + 60)
_FIELDS: Final = {
    "secret": base64.b64encode(SECRET).decode(),
    "csr": signing_request(ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32))),  # the same in every run
    "peer": "192.0.2.9:8410",
}
_PEM: Final = re.compile(r"(-----BEGIN [A-Z ]+-----\n)([A-Za-z0-9+/=\n]+)(-----END .*)", re.DOTALL)


def _signer() -> tuple[logins.Port, FakeNode]:
    port, node = logins.Port(), FakeNode()
    credentials, config = attrs.evolve(ONE, issuer=RACK), parse(LEAST, "node1.yaml")
    enrolment = Enrolment(node, UserAdmin(node, node.users), lambda: credentials, NOW.timestamp)
    requests = EnrolmentRequests(node, enrolment, lambda: config, port.clock)
    port.site = HttpApi(node, 1, port.clock, access=node.users, enrolment=requests).site
    return port, node


_port, _node = _signer()


def body(**fields: Any) -> bytes:
    """Return a valid request body, with ``fields`` replaced."""
    return json.dumps(_FIELDS | fields).encode()


def check(data: bytes) -> None:
    """Check that only the invitation's secret changes anything, and that it yields only the invited node's identity."""
    try:
        text = data.decode(errors="replace")
        assert parse_token(text).encode() in "".join(text.replace("\0", "").split())
    except ValueError as error:
        check_loggable(str(error))
    _node.users.invitations.by_node[TOKEN.node_id] = _INVITATION
    _node.asked.clear()
    head = f"POST /v1/join HTTP/1.1\r\nHost: {logins.HOST}\r\nContent-Length: {len(data)}\r\n\r\n"
    head, _, content = _port.respond([head.encode() + data]).decode().partition("\r\n\r\n")
    status, document = int(head.split()[1]), json.loads(content)
    logged, _port.logged = _port.logged, []
    for line in logged:
        check_loggable(line)
        assert _FIELDS["secret"] not in line, line
    if status == 200:
        assert base64.b64decode(json.loads(data)["secret"]) == SECRET
        (certificate,) = decode_certificates(document["certificate"].encode())
        assert principal_of(certificate) == NodeIdentity(ONE.principal.cluster_id, TOKEN.node_id)
    else:
        assert 400 <= status < 500, document
        assert all(each[0] == "barrier" for each in _node.asked), _node.asked
    fuzz.reached((status, document.get("field") in _FIELDS and document["field"], document.get("detail", "")[:12]))


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate a body, usually by changing one field, or the DER inside the signing request."""
    rng = Random(seed)
    try:
        fields = json.loads(data)
        name = rng.choice(sorted(_FIELDS))
        text = fields[name].encode()
        if rng.random() < 0.2:
            return blind(data, bytes_max)
        if pem := _PEM.fullmatch(fields[name]):
            fields[name] = pem[1] + base64.encodebytes(blind(base64.b64decode(pem[2]), 512)).decode() + pem[3]
        else:
            fields[name] = blind(text, 300).decode(errors="replace")
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return blind(data, bytes_max)
    return json.dumps(fields).encode()[:bytes_max]
