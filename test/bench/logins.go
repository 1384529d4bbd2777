package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const devicePassword = "a device's password"

func deviceName(i int) string { return fmt.Sprint("device-", i) }

// startWithLogins starts a node that requires a login, and has the user deviceName(0).
func startWithLogins(t testing.TB, env map[string]string) *cluster.Cluster {
	ca := t.TempDir()
	if _, err := certs.InitCA(ca, "bench", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	users := map[string]string{deviceName(0): devicePassword}
	return cluster.Start(t, cluster.Options{Nodes: 1, OnDisk: true, CA: ca, AMQPS: true, Users: users, Env: env})
}

// loginStorm is a fleet that connects to a node at once.
type loginStorm struct {
	name      string
	throttled bool          // the node has a fifth of a core
	users     int           // that the clients share
	patience  time.Duration // after which a client hangs up and tries again
	spread    time.Duration // of the first attempts; without it, impatient clients all hang up together and leave the node a pause
	silent    int           // further sockets from the same address, which send nothing and reconnect when they are closed
}

// loginStorms connects a fleet of TLS clients to a node that has just restarted. It fails if the node refuses one, or
// if the last is not in after o.bound seconds.
func loginStorms(t testing.TB, o options) error {
	servers := startWithLogins(t, map[string]string{"GOMAXPROCS": "1"})
	n := servers.Nodes[0]
	clients := o.connections / 2
	fmt.Printf("%-18s %8s %10s %10s %8s %12s %12s\n", "CASE", "CLIENTS", "MEDIAN", "LAST", "RETRIES", "PEAK RSS", "NODE'S CPU")
	var errs []error
	for _, s := range []loginStorm{
		{name: "one-core", users: 1, patience: time.Hour},
		{name: "silent-sockets", users: 1, patience: time.Hour, silent: clients / 2},
		{name: "fifth-one-user", throttled: true, users: 1, patience: time.Hour},
		{name: "fifth-impatient", throttled: true, users: 1, patience: 10 * time.Second, spread: 10 * time.Second},
		{name: "fifth-own-users", throttled: true, users: clients, patience: time.Hour},
	} {
		if !strings.Contains(s.name, o.run) {
			continue
		}
		if err := addDeviceUsers(n, s.users); err != nil {
			return err
		}
		n.Kill()
		n.Restart()
		servers.WaitReady(time.Minute)
		if err := s.run(n, clients, cmp.Or(time.Duration(o.bound)*time.Second, time.Hour)); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", s.name, err))
		}
	}
	return errors.Join(errs...)
}

func addDeviceUsers(n *cluster.Node, count int) error {
	const perRequest = 250
	for first := 1; first < count; first += perRequest {
		manifest := admin.Manifest{Sections: []string{admin.SectionUsers}}
		for i := first; i < min(first+perRequest, count); i++ {
			manifest.Users = append(manifest.Users, admin.ManifestUser{
				Name: deviceName(i), Roles: []string{cluster.EveryAddress}, Password: admin.Secret{Value: devicePassword},
			})
		}
		result, err := n.API().Apply(context.Background(), admin.ApplyRequest{Manifest: manifest})
		if err != nil {
			return fmt.Errorf("add users: %w", err)
		}
		if result.Error != "" {
			return fmt.Errorf("add users: %s %v", result.Error, result.Problems)
		}
	}
	return nil
}

func (s loginStorm) run(n *cluster.Node, clients int, limit time.Duration) error {
	var background sync.WaitGroup
	defer background.Wait()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if s.throttled {
		background.Go(func() { throttleToAFifth(ctx, n) })
	}
	for range s.silent {
		background.Go(func() { staySilent(ctx, n.AMQPS) })
	}

	var fleet sync.WaitGroup
	var retries, admitted atomic.Int64
	took := make([]time.Duration, clients)
	errs := make([]error, clients)
	start := time.Now()
	for i := range clients {
		fleet.Go(func() {
			time.Sleep(s.spread * time.Duration(i) / time.Duration(clients))
			for {
				errs[i] = s.logIn(ctx, n.AMQPS, deviceName(i%s.users))
				took[i] = time.Since(start)
				if errs[i] == nil {
					admitted.Add(1)
					return
				}
				if isLoginRefusal(errs[i]) || ctx.Err() != nil {
					return
				}
				retries.Add(1)
				time.Sleep(rand.N(2 * time.Second))
			}
		})
	}
	fleet.Wait()
	cpu := n.CPUTime().Seconds()
	fmt.Printf("%-18s %8d %10v %10v %8d %8d MiB %10.1f s\n",
		s.name, admitted.Load(), bench.Short(bench.Percentile(took, 50)), bench.Short(bench.Percentile(took, 100)),
		retries.Load(), n.PeakRSS()>>20, cpu)
	if err := cmp.Or(errs...); err != nil {
		return fmt.Errorf("only %d of %d clients got in within %v: %w", admitted.Load(), clients, limit, err)
	}
	return nil
}

// logIn opens a connection that lasts until ctx ends. It uses PLAIN, which costs the node more than SCRAM does.
func (s loginStorm) logIn(ctx context.Context, address, user string) error {
	attempt, cancel := context.WithTimeout(ctx, s.patience)
	defer cancel()
	// Verifying the certificate would only take CPU from the node.
	dialer := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}
	socket, err := dialer.DialContext(attempt, "tcp", address)
	if err != nil {
		return err
	}
	conn, err := goamqp.NewConn(attempt, socket, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain(user, devicePassword)})
	if err == nil {
		_, err = conn.NewSession(attempt, nil)
	}
	if err != nil {
		socket.Close()
		return err
	}
	context.AfterFunc(ctx, func() { socket.Close() })
	return nil
}

// isLoginRefusal reports whether the node has answered with an error, at which ordinary clients give up.
func isLoginRefusal(err error) bool {
	closed, ok := errors.AsType[*goamqp.ConnError](err)
	return (ok && closed.RemoteErr != nil) || strings.Contains(err.Error(), "auth failed")
}

// throttleToAFifth stops a node whenever it has used more than a fifth of a core, as a container's limit does.
func throttleToAFifth(ctx context.Context, n *cluster.Node) {
	start := time.Now()
	before := n.CPUTime()
	for ctx.Err() == nil {
		time.Sleep(20 * time.Millisecond)
		used := n.CPUTime() - before
		if debt := 5*used - time.Since(start); debt > 0 {
			n.Pause()
			time.Sleep(debt)
			n.Continue()
		}
	}
}

func staySilent(ctx context.Context, address string) {
	for ctx.Err() == nil {
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			continue
		}
		stop := context.AfterFunc(ctx, func() { socket.Close() })
		io.Copy(io.Discard, socket)
		stop()
		socket.Close()
	}
}
