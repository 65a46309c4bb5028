// Package control asks tests/upstream/execution.py to start, kill and partition servers.
package control

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
)

// Options are the settings of a new cluster. A zero value selects the server's default.
type Options struct {
	Size         int    `json:"size"`
	ProgressMs   int64  `json:"progress_ms"`
	QuotaBytes   int64  `json:"quota_bytes"`
	TxnOps       uint   `json:"txn_ops"`
	RequestBytes uint   `json:"request_bytes"`
	Cert         string `json:"cert"`
	Key          string `json:"key"`
	ClientCA     string `json:"client_ca"`
}

// Member is a server process, with the addresses of its etcd API and its metrics.
type Member struct {
	Number        int
	Etcd, Metrics string
}

// Cluster is a txvbcast or etcd cluster. It is removed at the latest when the test's process exits.
type Cluster struct {
	Number  int
	Members []Member
}

// Create starts an empty cluster, and waits until it serves clients.
func Create(options Options) (c Cluster) {
	call(&c, "create", options)
	return c
}

func (c Cluster) Remove()        { call(nil, "remove", c.Number) }
func (c Cluster) Start(m Member) { call(nil, "start", c.Number, m.Number) }
func (c Cluster) Kill(m Member)  { call(nil, "kill", c.Number, m.Number) }

// EnableAuthentication restarts txvbcast with authentication. For etcd, it returns false.
func (c Cluster) EnableAuthentication() (enabled bool) {
	call(&enabled, "enable-authentication", c.Number)
	return enabled
}

// Cut drops all packets between two members.
func Cut(a, b Member) { call(nil, "cut", a.Number, b.Number) }

// Mend undoes Cut.
func Mend(a, b Member) { call(nil, "mend", a.Number, b.Number) }

// call panics on any error, so that it cannot be mistaken for an expected failure.
func call(result any, request ...any) {
	connection, err := net.Dial("unix", os.Getenv("CONTROL_SOCKET"))
	if err != nil {
		panic(err)
	}
	defer connection.Close()
	if err := json.NewEncoder(connection).Encode(request); err != nil {
		panic(err)
	}
	response := struct {
		Result any
		Error  string
	}{Result: result}
	if err := json.NewDecoder(connection).Decode(&response); err != nil {
		panic(err)
	}
	if response.Error != "" {
		panic(fmt.Sprintf("%v: %s", request, response.Error))
	}
}
