#!/bin/sh
# Simulate a VM snapshot: pause node $1 for $2 seconds, and create a ConfigMap twice a second meanwhile.
set -eu
node=$(cat "cluster/node$1.pid")
trap 'kill -CONT $node' EXIT
trap exit INT TERM
kill -STOP "$node"

end=$(($(date +%s) + $2))
created=0 failed=0
while [ "$(date +%s)" -lt $end ]; do
    if kubectl create configmap "freeze-$$-$((created + failed))" --request-timeout=2s >/dev/null; then
        created=$((created + 1))
    else
        failed=$((failed + 1))
    fi
    sleep 0.5
done
echo "while node $1 was frozen: $created created, $failed failed"
