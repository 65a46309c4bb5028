// This file makes etcd's integration framework use server processes instead of embedded servers.
// tests/upstream/suites.py renames the functions that it replaces.

package integration

import (
	"context"
	"net"
	"strings"
	"sync"
	"time"
	"txvbcast/control"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	pollInterval = 30 * time.Millisecond
	pollTimeout  = 3 * time.Second
)

var (
	// newestCluster is the cluster to which AuthEnable applies.
	newestCluster control.Cluster
	// restarting delays new connections while that cluster restarts.
	restarting sync.RWMutex
)

// remote stands in for an embedded server. The inner server has only its configuration, so a test that uses a method
// which is not defined here panics or hangs.
type remote struct {
	*etcdserver.EtcdServer
	servers control.Cluster
	process control.Member
	id      types.ID
	members []*member
	conn    *grpc.ClientConn
	stopped chan struct{}
}

func (r *remote) ID() types.ID                { return r.id }
func (r *remote) Lead() uint64                { return r.status().GetLeader() }
func (r *remote) Leader() types.ID            { return types.ID(r.Lead()) }
func (r *remote) AppliedIndex() uint64        { return r.status().GetRaftAppliedIndex() }
func (r *remote) StopNotify() <-chan struct{} { return r.stopped }
func (r *remote) CutPeer(id types.ID)         { r.changeLinks(control.Cut, id) }
func (r *remote) MendPeer(id types.ID)        { r.changeLinks(control.Mend, id) }
func (r *remote) PauseSending()               { r.changeLinks(control.Cut, 0) }
func (r *remote) ResumeSending()              { r.changeLinks(control.Mend, 0) }

func (r *remote) Alarm(ctx context.Context, request *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	return pb.NewMaintenanceClient(r.conn).Alarm(ctx, request)
}

func (r *remote) TransferLeadership() error {
	next := r.members[r.process.Number%len(r.members)]
	request := &pb.MoveLeaderRequest{TargetID: uint64(next.ID())}
	_, err := pb.NewMaintenanceClient(r.conn).MoveLeader(context.Background(), request)
	return err
}

func (r *remote) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	go func() {
		for !r.serves() {
			time.Sleep(pollInterval)
		}
		close(ready)
	}()
	return ready
}

func (r *remote) HardStop() {
	if r.isRunning() {
		r.servers.Kill(r.process)
		r.conn.Close()
		close(r.stopped)
	}
}

// Dial connects the relay at the member's Unix socket to the server process.
func (r *remote) Dial() (net.Conn, error) {
	restarting.RLock()
	defer restarting.RUnlock()
	return net.Dial("tcp", r.process.Etcd)
}

func (r *remote) isRunning() bool {
	select {
	case <-r.stopped:
		return false
	default:
		return true
	}
}

// status returns nil if the server does not respond.
func (r *remote) status() *pb.StatusResponse {
	ctx, cancel := context.WithTimeout(context.Background(), pollTimeout)
	defer cancel()
	status, _ := pb.NewMaintenanceClient(r.conn).Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
	return status
}

// serves reports whether the server answers a linearizable read, or asks for credentials.
func (r *remote) serves() bool {
	ctx, cancel := context.WithTimeout(context.Background(), pollTimeout)
	defer cancel()
	_, err := pb.NewKVClient(r.conn).Range(ctx, &pb.RangeRequest{Key: []byte("0")})
	return err == nil || rpctypes.Error(err) == rpctypes.ErrUserEmpty
}

// changeLinks cuts or mends the link to one peer, or to all if peer is 0.
func (r *remote) changeLinks(change func(a, b control.Member), peer types.ID) {
	for _, m := range r.members {
		if m.s != r && (peer == 0 || peer == m.ID()) {
			change(r.process, m.s.process)
		}
	}
}

func (c *cluster) options() control.Options {
	options := control.Options{
		Size:         len(c.Members),
		ProgressMs:   c.cfg.WatchProgressNotifyInterval.Milliseconds(),
		QuotaBytes:   c.cfg.QuotaBackendBytes,
		TxnOps:       c.cfg.MaxTxnOps,
		RequestBytes: c.Members[0].MaxRequestBytes,
	}
	// Some tests shorten the interval through a global variable.
	if interval := v3rpc.GetProgressReportInterval(); interval < time.Minute {
		options.ProgressMs = interval.Milliseconds()
	}
	if tls := c.cfg.ClientTLS; tls != nil {
		options.Cert, options.Key, options.ClientCA = tls.CertFile, tls.KeyFile, tls.TrustedCAFile
	}
	return options
}

func (c *cluster) Launch(t testutil.TB) {
	newestCluster = control.Create(c.options())
	for i, m := range c.Members {
		m.s = &remote{
			EtcdServer: &etcdserver.EtcdServer{Cfg: m.ServerConfig},
			servers:    newestCluster,
			process:    newestCluster.Members[i],
			members:    c.Members,
		}
		m.ClientURLs = types.MustNewURLs([]string{"http://" + m.s.process.Metrics}) // for member.Metric
		if err := m.Launch(); err != nil {
			panic(err)
		}
		m.s.id = types.ID(m.s.status().GetHeader().GetMemberId())
	}
}

// waitLeader waits until the running members agree on one of them as the leader, and returns its index.
func (c *cluster) waitLeader(t testutil.TB, members []*member) int {
	for ; ; time.Sleep(pollInterval) {
		leaders := map[types.ID]bool{}
		for _, m := range members {
			if m.s.isRunning() {
				leaders[m.s.Leader()] = true
			}
		}
		for i, m := range members {
			if len(leaders) == 1 && leaders[m.ID()] && m.s.serves() {
				return i
			}
		}
	}
}

// Launch starts the member's process, and relays the socket that the test's clients use to it.
func (m *member) Launch() error {
	m.s.servers.Start(m.s.process)
	m.s.stopped = make(chan struct{})
	m.raftHandler = &testutil.PauseableHandler{}
	m.closed = true // Close would otherwise verify etcd's data directory
	m.PeerListeners[0].Close()
	m.ClientListeners[0].Close()
	if m.grpcListener != nil {
		relay, err := newBridge(m.s, m.grpcListener)
		if err != nil {
			return err
		}
		m.serverClosers = append(m.serverClosers, relay.Close)
	}
	return m.connect()
}

// connect opens the adapter's own connection, which the faults that tests inject into their clients' do not affect.
func (m *member) connect() (err error) {
	security := insecure.NewCredentials()
	if m.ClientTLSInfo != nil {
		tls, err := m.ClientTLSInfo.ClientConfig()
		if err != nil {
			return err
		}
		tls.ServerName = "localhost" // as in the suite's certificates
		security = credentials.NewTLS(tls)
	}
	retries := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: pollInterval, Multiplier: 1, MaxDelay: pollInterval},
		MinConnectTimeout: requestTimeout,
	}
	target := "passthrough:///" + m.s.process.Etcd
	m.s.conn, err = grpc.NewClient(target, grpc.WithTransportCredentials(security), grpc.WithConnectParams(retries))
	return err
}

func (m *member) WaitStarted(testutil.TB) { m.s.status() }
func (m *member) WaitOK(testutil.TB)      { <-m.s.ReadyNotify() }

// withAuthByRestart turns AuthEnable into a restart of txvbcast, whose configuration enables authentication.
var withAuthByRestart = grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, reply interface{},
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	if strings.HasSuffix(method, "/AuthEnable") {
		restarting.Lock()
		enabled := newestCluster.EnableAuthentication()
		restarting.Unlock()
		if enabled {
			return nil
		}
	}
	return invoke(ctx, method, request, reply, conn, options...)
})

// clusterMustProgress checks that a put reaches a watch on each member. The original does so with the v2 API.
func clusterMustProgress(t testutil.TB, members []*member) {
	must := func(err error) {
		if err != nil {
			t.Fatalf("the cluster made no progress: %v", err)
		}
	}
	members[0].WaitOK(t)
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	key := []byte("progress")
	put, err := pb.NewKVClient(members[0].s.conn).Put(ctx, &pb.PutRequest{Key: key})
	must(err)
	create := &pb.WatchCreateRequest{Key: key, StartRevision: put.Header.Revision}
	for _, m := range members {
		watch, err := pb.NewWatchClient(m.s.conn).Watch(ctx, grpc.WaitForReady(true))
		must(err)
		must(watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		for response := new(pb.WatchResponse); len(response.Events) == 0; {
			response, err = watch.Recv()
			must(err)
		}
	}
}
