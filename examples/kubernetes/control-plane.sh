#!/bin/sh
# Start a Kubernetes control plane on the txvbcast cluster in ./cluster, and wait until it is ready.
# Its keys, logs, process IDs and kubeconfig go to ./kube.
set -eu
endpoints=${ENDPOINTS:-https://127.0.0.1:8413,https://127.0.0.1:8423,https://127.0.0.1:8433}
port=${PORT:-6443}

umask 077
mkdir -p kube
if [ ! -e kube/token ]; then
    openssl ecparam -name prime256v1 -genkey -noout -out kube/service-account.key
    openssl rand -hex 16 >kube/token
fi
echo "$(cat kube/token),admin,admin,system:masters" >kube/tokens.csv
cat >kube/config <<END
apiVersion: v1
kind: Config
current-context: example
clusters: [{name: example, cluster: {server: "https://127.0.0.1:$port", certificate-authority: apiserver.crt}}]
users: [{name: admin, user: {tokenFile: token}}]
contexts: [{name: example, context: {cluster: example, user: admin}}]
END

start() {
    nohup "$@" >>"kube/$1.log" 2>&1 </dev/null &
    echo $! >"kube/$1.pid"
}

# Only the --etcd options concern txvbcast. List every node, so that the API server can leave one that is paused.
start kube-apiserver \
    --etcd-servers="$endpoints" \
    --etcd-cafile=cluster/certs/ca.pem \
    --etcd-certfile=cluster/certs/kubernetes.pem \
    --etcd-keyfile=cluster/certs/kubernetes-key.pem \
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port="$port" --endpoint-reconciler-type=none \
    --cert-dir=kube --token-auth-file=kube/tokens.csv --authorization-mode=RBAC \
    --service-account-issuer="https://127.0.0.1:$port" \
    --service-account-key-file=kube/service-account.key \
    --service-account-signing-key-file=kube/service-account.key \
    --service-cluster-ip-range=10.96.0.0/24

tries=0
until kubectl --kubeconfig=kube/config get --raw=/readyz >/dev/null 2>&1; do
    tries=$((tries + 1))
    if [ $tries -gt 120 ] || ! kill -0 "$(cat kube/kube-apiserver.pid)" 2>/dev/null; then
        echo "kube-apiserver did not become ready; see kube/kube-apiserver.log" >&2
        exit 1
    fi
    sleep 1
done

start kube-controller-manager --kubeconfig=kube/config --secure-port=0 --flex-volume-plugin-dir=kube/volume-plugins
start kube-scheduler --kubeconfig=kube/config --secure-port=0
echo "the control plane is ready; run: export KUBECONFIG=$PWD/kube/config"
