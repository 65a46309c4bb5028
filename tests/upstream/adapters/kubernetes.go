// Package testserver replaces Kubernetes' package of that name, which embeds etcd.
package testserver

import (
	"testing"
	"txvbcast/control"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

// NewTestConfig returns settings for RunEtcd, which uses only their progress interval.
func NewTestConfig(testing.TB) *embed.Config { return &embed.Config{} }

// RunEtcd returns a client of a new cluster with one member.
func RunEtcd(t testing.TB, settings *embed.Config) *kubernetes.Client {
	options := control.Options{Size: 1}
	if settings != nil {
		options.ProgressMs = settings.ExperimentalWatchProgressNotifyInterval.Milliseconds()
	}
	cluster := control.Create(options)
	t.Cleanup(cluster.Remove)
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{"http://" + cluster.Members[0].Etcd}})
	if err != nil {
		t.Fatal(err)
	}
	client.KV = recorders.NewKVRecorder(client.KV)
	client.Kubernetes = recorders.NewKubernetesRecorder(client.Kubernetes)
	return client
}
