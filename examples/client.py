"""Use a cluster with the blocking client: client.py admin.pem tcp:127.0.0.1:8411 [ENDPOINT...]"""

import sys

from txvbcast.client import Credentials, blocking
from txvbcast.errors import OutcomeUnknown, SubmissionError

with blocking.connect(*sys.argv[2:], tls=Credentials(cert=sys.argv[1])) as client:
    print(f"node {client.node_id} of cluster {client.cluster_id}")

    stock = client.get("stock/apples")
    count = int(stock.value) if stock else 0
    # Write only if the key has not changed since it was read. Either every node applies the write or none does.
    put = client.put("stock/apples", b"%d" % (count + 5), if_version=stock.version if stock else 0, mode="2pc")
    print("apples:", count + 5 if put.ok else put.reason)

    fruits = [client.put(f"stock/{fruit}", b"0", timeout=2.0) for fruit in ("pears", "plums")]
    print("stocked:", [item.key for item in client.items("stock/")])

    try:
        client.submit("no such manager", b"")
    except OutcomeUnknown as unknown:  # it may have been committed, or still may be: any node can settle that
        print("applied:", client.settle(unknown.request_id or "", unknown.since).applied)
    except SubmissionError as failed:  # it was not committed
        print("failed:", failed)
