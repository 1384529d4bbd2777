//go:build e2e

package auth

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// atEachKindOfNode runs f at a member, at an edge, and at a router that reaches the members only through another.
func atEachKindOfNode(t *testing.T, f func(t *testing.T, c *cluster.Cluster, n *cluster.Node)) {
	c := sharedCluster.For(t)
	for _, name := range []string{"b", "edge", "far"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, c, c.Named(name))
		})
	}
}

func TestG13CreateIsASeparatePermission(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		site := []string{"site/#"}
		user := addUser(t, c, "site-user", admin.CreateRoleRequest{Send: site, Receive: site})
		conn, topic, queue := connect(t, n, user), unique("site/topic"), unique("site/queue")
		toQueue := withProperties(goamqp.MessageProperties{To: &queue})
		toQueue.Annotations = goamqp.Annotations{"x-opt-jms-dest": int8(0)}
		wantUnauthorized(t, "create a subscription", errorOf(conn.receiver(topic, durable("mine"))))
		wantUnauthorized(t, "create a queue", createQueue(conn, queue))
		wantUnauthorized(t, "create a queue by relay", conn.send("", toQueue))

		// What others have created can be used.
		must(c.Nodes[0].API().CreateSubscription(deadline(t),
			admin.CreateSubscriptionRequest{Name: "mine", Address: topic, Owner: user}))(t)
		must(0, createQueue(connect(t, c.Nodes[0], "alice"), queue))(t)
		must(0, errors.Join(createQueue(conn, queue), conn.send("", toQueue), conn.send(topic, text("hello"))))(t)
		receive(t, must(conn.receiver(queue, nil))(t))
		receive(t, must(conn.receiver(topic, durable("mine")))(t))
	})
}

// Permissions apply to the address that a spelling of another broker stands for.
func TestG13SpellingIsParsedBeforeAuthorization(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		conn := connect(t, n, addUser(t, c, "site-user", everything("site/#", "queues/#", "topic/#")))
		must(0, conn.send("/queues/site%2F"+unique("jobs"), text("hello")))(t)
		for _, address := range []string{"/queues/secret", "/topic/secret", "queue://secret"} {
			wantUnauthorized(t, "send to "+address, conn.send(address, text("x")))
			wantUnauthorized(t, "relay to "+address, conn.send("", withProperties(goamqp.MessageProperties{To: &address})))
			wantUnauthorized(t, "receive from "+address, errorOf(conn.receiver(address, nil)))
		}
		wantUnauthorized(t, "share a subscription", errorOf(conn.receiver("secret::site/mine", nil)))
	})
}

// A message in a transaction needs the same permissions as any other, and a denial fails the whole transaction.
func TestG13DeniedSendRollsBackItsTransaction(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	n, queue := c.Nodes[0], unique("site/queue")
	user := addUser(t, c, "site-user", everything("site/#"))
	conn := connect(t, n, user)
	client := must(endpointtest.DialTransacted(deadline(t), n.AMQP, &endpoint.Credentials{User: user, Password: password}))(t)
	defer client.Abort()
	relay := must(client.Sender(deadline(t), "", "queue"))(t)
	to := func(address, body string) *amqp.Message {
		return &amqp.Message{Properties: &amqp.Properties{To: address}, Data: [][]byte{[]byte(body)}}
	}

	tx := must(client.Declare(deadline(t)))(t)
	must(0, tx.Send(deadline(t), relay, to(queue, "rolled back")))(t)
	var denial *amqp.Error
	if err := tx.Send(deadline(t), relay, to("elsewhere", "denied")); !errors.As(err, &denial) ||
		denial.Condition != amqp.ErrCondUnauthorizedAccess {
		t.Errorf("send without permission: got %v", err)
	}
	if err := tx.Commit(deadline(t)); !endpointtest.RolledBack(err) {
		t.Errorf("commit after a denial: got %v", err)
	}
	tx = must(client.Declare(deadline(t)))(t)
	must(0, errors.Join(tx.Send(deadline(t), relay, to(queue, "committed")), tx.Commit(deadline(t))))(t)
	if got := receive(t, must(conn.receiver(queue, nil))(t)); got != "committed" {
		t.Errorf("the queue has %q", got)
	}
}

func TestG13PerUserAndTemporaryAddressesArePrivate(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		one, two := addUser(t, c, "site-user", everything("site/${user}/#")), addUser(t, c, "site-user", everything("site/${user}/#"))
		idle := addUser(t, c, "site-monitor", admin.CreateRoleRequest{}, "monitor")
		nothing, first, second := connect(t, n, idle), connect(t, n, one), connect(t, c.Nodes[2], two)
		must(0, first.send("site/"+one+"/inbox", text("hello")))(t)
		wantUnauthorized(t, "send to another user's address", first.send("site/"+two+"/inbox", text("hello")))

		replies := must(first.receiver("", &goamqp.ReceiverOptions{DynamicAddress: true}))(t)
		must(0, second.send(replies.Address(), text("reply")))(t)
		receive(t, replies)
		must(first.receiver(replies.Address(), nil))(t)
		wantUnauthorized(t, "take another user's replies", errorOf(second.receiver(replies.Address(), nil)))
		wantUnauthorized(t, "take them at the same node", errorOf(connect(t, n, two).receiver(replies.Address(), nil)))
		wantUnauthorized(t, "reply as a monitor", nothing.send(replies.Address(), text("reply")))
		wantUnauthorized(t, "create one as a monitor", errorOf(nothing.receiver("", &goamqp.ReceiverOptions{DynamicAddress: true})))
	})
}

func TestG13UserIDCannotBeForged(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		user := addUser(t, c, "site-user", everything("site/#"))
		conn, address := connect(t, n, user), unique("site/signed")
		r := must(connect(t, c.Nodes[0], "bob").receiver(address, durable(address)))(t)
		forged := withProperties(goamqp.MessageProperties{UserID: []byte("alice"), To: &address})
		wantUnauthorized(t, "a forged user-id", conn.send(address, forged))
		wantUnauthorized(t, "a forged user-id by relay", conn.send("", forged))
		presettled := must(conn.sender(address, &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()}))(t)
		var err error
		cluster.Eventually(t, actor.Timeout, func() bool { err = presettled.Send(deadline(t), forged, nil); return err != nil },
			func() string { return "presettled messages with a forged user-id are dropped silently" })
		wantUnauthorized(t, "a presettled one", err)
		forged.Format = 7
		wantUnauthorized(t, "one in another message format", conn.send(address, forged))
		forged.Format, forged.Data = 0, [][]byte{make([]byte, 3<<20)}
		wantUnauthorized(t, "a large one", conn.send(address, forged))

		must(0, conn.send(address, withProperties(goamqp.MessageProperties{UserID: []byte(user)})))(t)
		if m := must(r.Receive(deadline(t), nil))(t); string(m.Properties.UserID) != user {
			t.Errorf("received a message from %q", m.Properties.UserID)
		}
	})
}

func TestG13SubscriptionNamesCannotBeSquatted(t *testing.T) {
	c := sharedCluster.For(t)
	name, address := unique("billing"), unique("orders")
	squatter := must(connect(t, c.Nodes[0], "bob").receiver(address, durable(name)))(t)
	alice := connect(t, c.Nodes[1], "alice")
	own := must(alice.receiver(address, durable(name)))(t)
	must(0, alice.send(address, text("order")))(t)
	receive(t, squatter) // its link was not stolen
	receive(t, own)      // its acknowledgement did not consume alice's copy

	api := c.Nodes[0].API()
	if _, err := api.Subscription(deadline(t), admin.SubscriptionRef{Name: name}); !errors.Is(err, admin.ErrConflict) {
		t.Errorf("an ambiguous name: %v", err)
	}
	must(api.Subscription(deadline(t), admin.SubscriptionRef{Name: name, Owner: "alice"}))(t)
	for _, owner := range []string{"", "alcie"} {
		_, err := api.CreateSubscription(deadline(t), admin.CreateSubscriptionRequest{Name: name, Address: address, Owner: owner})
		if !errors.Is(err, admin.ErrInvalid) {
			t.Errorf("create a subscription for the owner %q: %v", owner, err)
		}
	}
}

// An operator needs address permissions to read messages, and to requeue them.
func TestG13PeekAndRequeueAreChecked(t *testing.T) {
	c := sharedCluster.For(t)
	ctx, alice := deadline(t), connect(t, c.Nodes[0], "alice")
	permitted, other := unique("failing/permitted"), unique("failing/other")
	for _, address := range []string{permitted, other} {
		r := must(alice.receiver(address, durable(address)))(t)
		must(0, alice.send(address, text("poison")))(t)
		must(0, errors.Join(r.RejectMessage(ctx, must(r.Receive(ctx, nil))(t), nil), r.Close(ctx)))(t)
	}
	dlq := admin.SubscriptionRef{Name: "dlq/all"}
	cluster.Eventually(t, actor.Timeout, func() bool {
		s, _ := c.Nodes[0].API().Subscription(ctx, dlq)
		return s.Messages == 2
	}, func() string { return "the messages were not dead-lettered" })

	plain := apiAs(c.Nodes[1], addUser(t, c, "operator", admin.CreateRoleRequest{}, "operator"))
	reader := apiAs(c.Nodes[1], addUser(t, c, "operator",
		admin.CreateRoleRequest{Receive: []string{"dlq/#"}, Send: []string{permitted}}, "operator"))
	for what, err := range map[string]error{
		"export without receive":  errorOf(plain.Export(ctx, admin.ExportRequest{SubscriptionRef: dlq})),
		"peek without receive":    errorOf(plain.Peek(ctx, admin.PeekRequest{SubscriptionRef: dlq})),
		"requeue without receive": errorOf(plain.Requeue(ctx, admin.RequeueRequest{SubscriptionRef: dlq})),
		"requeue without send":    errorOf(reader.Requeue(ctx, admin.RequeueRequest{SubscriptionRef: dlq, To: other})),
	} {
		if !errors.Is(err, admin.ErrForbidden) {
			t.Errorf("%s: got %v, want a denial", what, err)
		}
	}
	must(reader.Peek(ctx, admin.PeekRequest{SubscriptionRef: dlq}))(t)
	api := url.URL{Scheme: "https", User: url.UserPassword(reader.User, password), Host: c.Nodes[1].Admin}
	dryRun := c.Nodes[1].Cmd("dlq", "requeue", dlq.Name, "--dry-run")
	dryRun.Env = append(dryRun.Env, "POSTHOUSE_API="+api.String())
	printed, err := dryRun.Output()
	if err == nil {
		t.Error("the preview succeeded, although the requeue fails")
	}
	preview := string(printed)
	if !strings.Contains(preview, "cannot move the dead letters of "+other) || strings.Contains(preview, permitted) {
		t.Errorf("want the preview to name only the forbidden address: %s", preview)
	}
	result := must(reader.Requeue(ctx, admin.RequeueRequest{SubscriptionRef: dlq}))(t)
	if result.Requeued != 1 || len(result.Failed) != 1 || !strings.Contains(result.Failed[0].Error, other) {
		t.Errorf("want only the permitted message to be requeued: %+v", result)
	}
	must(c.Nodes[0].API().Purge(ctx, admin.PurgeRequest{SubscriptionRef: dlq}))(t)
}

func TestG13RevocationEndsLinksAndConnections(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		ctx, api := deadline(t), c.Nodes[2].API()
		user, kept, lost := addUser(t, c, "site-user", everything("site/#")), unique("site/kept"), unique("site/lost")
		ref, conn := admin.NameRef{Name: user}, connect(t, n, user)
		keeps, loses := must(conn.receiver(kept, durable("kept")))(t), must(conn.receiver(lost, durable("lost")))(t)
		relay := must(conn.sender("", nil))(t)

		only := &[]string{kept}
		must(api.UpdateRole(ctx, admin.UpdateRoleRequest{NameRef: ref, Send: only, Receive: only}))(t)
		wantUnauthorized(t, "a receiver that has lost its permission", errorOf(loses.Receive(ctx, nil)))
		cluster.Eventually(t, actor.Timeout, func() bool { // at an edge, the interior router may have ended the receiver first
			return unauthorized(relay.Send(ctx, withProperties(goamqp.MessageProperties{To: &lost}), nil))
		}, func() string { return "an anonymous link keeps its old permissions" })
		must(0, relay.Send(ctx, withProperties(goamqp.MessageProperties{To: &kept}), nil))(t)
		receive(t, keeps)
		must(api.Subscription(ctx, admin.SubscriptionRef{Name: "lost", Owner: user}))(t) // revocation deletes nothing

		must(api.UpdateUser(ctx, admin.UpdateUserRequest{NameRef: ref, Password: new("another one")}))(t)
		if _, err := keeps.Receive(ctx, nil); !strings.Contains(fmt.Sprint(err), string(goamqp.ErrCondConnectionForced)) {
			t.Errorf("a connection after a change of password: %v", err)
		}

		must(api.UpdateUser(ctx, admin.UpdateUserRequest{NameRef: ref, Password: new(password)}))(t)
		idle := connect(t, n, user)
		must(api.DeleteUser(ctx, admin.DeleteRequest{Name: user}))(t)
		select {
		case <-idle.Done():
			wantUnauthorized(t, "the connection of a removed user", idle.Err())
		case <-ctx.Done():
			t.Error("the connection of a removed user stays open")
		}
	})
}

func TestG13TokenActsAsItsUserOnlyWhileValid(t *testing.T) {
	c := sharedCluster.For(t)
	ctx, api, user := deadline(t), c.Nodes[0].API(), addUser(t, c, "monitor", admin.CreateRoleRequest{}, "monitor")
	try := func(secret string) error {
		holder := c.Nodes[1].API()
		holder.Token = secret
		if _, err := holder.Users(ctx); !errors.Is(err, admin.ErrForbidden) {
			return err // the token must have its user's roles, and no more
		}
		return errorOf(holder.Cluster(ctx))
	}
	token := must(api.CreateToken(ctx, admin.CreateTokenRequest{User: user}))(t)
	must(0, try(token.Secret))(t)
	expired := must(api.CreateToken(ctx, admin.CreateTokenRequest{User: user, Valid: "1ms"}))(t)
	time.Sleep(time.Until(*expired.Expires))
	wrong := try(token.Secret + "a")
	must(api.DeleteToken(ctx, admin.DeleteTokenRequest{ID: token.ID}))(t)
	for what, err := range map[string]error{"wrong": wrong, "expired": try(expired.Secret), "revoked": try(token.Secret)} {
		if !errors.Is(err, admin.ErrUnauthenticated) {
			t.Errorf("a token that is %s: %v", what, err)
		}
	}
}

// Guessing is slowed at its source, and leaves a trace. The user can still log in, also from that source.
func TestG13FailedLoginsAreLimitedCountedAndLogged(t *testing.T) {
	c := sharedCluster.For(t)
	n, victim := c.Nodes[2], addUser(t, c, "victim", everything("#"))
	const metric = `posthouse_auth_failed_logins_total{interface="amqp"}`
	before, _ := n.Metric(metric)
	attacker := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(names.Add(1)%250+1))}}
	try := func(password string) error {
		nc := must(attacker.Dial("tcp", n.AMQP))(t)
		defer nc.Close()
		_, err := endpoint.Login(nc, "", endpoint.Credentials{User: victim, Password: password})
		return err
	}
	const guesses = 16
	start := time.Now()
	for i := range guesses {
		if err := try(fmt.Sprint("guess ", i)); !errors.Is(err, endpoint.ErrAuthentication) || errors.Is(err, endpoint.ErrTemporary) {
			t.Fatalf("guess %d: %v", i, err)
		}
	}
	if took := time.Since(start); took < time.Second {
		t.Errorf("%d guesses took only %v", guesses, took)
	}
	must(0, try(password))(t)
	if after, _ := n.Metric(metric); after-before != guesses {
		t.Errorf("%s rose by %v, want %d", metric, after-before, guesses)
	}
	cluster.Eventually(t, actor.Timeout, func() bool { return countLogged(n, "login failed", "user="+victim+" ", "remote=127.0.1.") == guesses },
		func() string { return "not every failed login is logged" })
	must(dial(t, "amqp://"+n.AMQP, victim))(t)
}

func TestG13AuditLogHasActionsAndDenialsButNoSecrets(t *testing.T) {
	c := sharedCluster.For(t)
	ctx, n, secret := deadline(t), c.Nodes[0], unique("correct horse ")
	api, user := n.API(), unique("audited")
	must(api.CreateUser(ctx, admin.CreateUserRequest{Name: user, Password: secret}))(t)
	must(api.UpdateUser(ctx, admin.UpdateUserRequest{Name: user, Password: new(password)}))(t)
	token := must(api.CreateToken(ctx, admin.CreateTokenRequest{User: user}))(t)
	_, mistake := api.DeleteToken(ctx, admin.DeleteTokenRequest{ID: token.Secret})
	_, _ = apiAs(n, user).Users(ctx)
	_ = connect(t, n, user).send("orders", text("hello"))
	wantLogged(t, n, "admin action", "user=admin", "POST /v1/users", user)
	wantLogged(t, n, "access denied", "interface=admin", "user="+user, "GET /v1/users")
	wantLogged(t, n, "access denied", "interface=amqp", "user="+user, "orders")

	outputs := map[string]string{"an error": fmt.Sprint(mistake)}
	for _, path := range []string{admin.PathUsers, admin.PathTokens, admin.PathConnections, admin.PathMetrics} {
		var body string
		must(0, n.Get(path, &body))(t)
		outputs[path] = body
	}
	for _, node := range c.Nodes {
		outputs["the log of "+node.Name] = node.Log()
	}
	for where, output := range outputs {
		for _, s := range []string{secret, password, cluster.AdminPassword, token.Secret, "SCRAM$"} {
			if strings.Contains(output, s) {
				t.Errorf("%s contains %q", where, s)
			}
		}
	}
	if saved := must(os.ReadFile(filepath.Join(n.Dir, "addresses")))(t); strings.Contains(string(saved), password) {
		t.Error("a password is stored in plain text")
	}
}

// A router that restarts without a quorum still knows its users. It applies a revocation when it reconnects.
func TestG13LoginsWorkWithoutAQuorum(t *testing.T) {
	testenv.SoakOnly(t)
	c := sharedCluster.For(t)
	user := addUser(t, c, "site-user", everything("site/#"))
	for from, to := range map[string]string{"edge": "a", "far": "branch"} {
		n := c.Named(from)
		cluster.Eventually(t, actor.Timeout, func() bool { return persistedUser(n, user) },
			func() string { return from + " has not persisted the user" })
		c.Connector(from, to).Disconnect()
		defer c.Connector(from, to).Heal()
		n.Kill()
		n.Restart()
	}
	var conns []client
	for _, n := range []*cluster.Node{c.Named("edge"), c.Named("far")} {
		cluster.Eventually(t, actor.Timeout, func() bool { return n.Get(admin.PathMetrics, nil) == nil }, n.Log)
		conn := must(dial(t, "amqps://"+n.AMQPS, user))(t)
		must(conn.receiver("site/news", nil))(t)
		wantUnauthorized(t, "another address", errorOf(conn.receiver("orders", nil)))
		conns = append(conns, conn)
		if persistedUser(n, "bob") || persistedUser(n, cluster.AdminUser) {
			t.Errorf("%s has the verifiers of users that are not granted to it", n.Name)
		}
	}
	must(c.Nodes[0].API().DeleteUser(deadline(t), admin.DeleteRequest{Name: user}))(t)
	c.Connector("edge", "a").Heal()
	c.Connector("far", "branch").Heal()
	for _, conn := range conns {
		select {
		case <-conn.Done():
			wantUnauthorized(t, "after the partition", conn.Err())
		case <-deadline(t).Done():
			t.Error("a removed user stays connected after the partition")
		}
	}
	c.WaitReady(actor.Timeout)
}

// persistedUser reports whether a node has a user in its data directory.
func persistedUser(n *cluster.Node, user string) bool {
	var file struct{ Auth auth.State }
	content, _ := os.ReadFile(filepath.Join(n.Dir, "addresses"))
	line, _, _ := bytes.Cut(content, []byte("\n")) // a checksum follows
	return json.Unmarshal(line, &file) == nil && file.Auth.Users[user] != nil
}

// A node refuses to be reachable without TLS and a login, and says how to do better.
func TestG13UnsafeConfigurationsAreRefused(t *testing.T) {
	n := sharedCluster.For(t).Nodes[0]
	for _, args := range [][]string{
		{"--amqp.listen", "0.0.0.0:0"},
		{"--admin.listen", "0.0.0.0:0"},
		{"--listeners", "address=0.0.0.0:0"},
		{"--amqp.tls.listen", "0.0.0.0:0", "--amqp.tls.cert", filepath.Join(dir, "a.crt"), "--amqp.tls.key", filepath.Join(dir, "a.key")},
	} {
		// The data directory cannot be created, so a node that ignored the mistake would not keep running.
		_, err := n.Command(append([]string{"serve", "--data", os.DevNull}, args...)...)
		if err == nil || !strings.Contains(err.Error(), "posthouse cluster init") || !strings.Contains(err.Error(), "--insecure") {
			t.Errorf("%q: %v", args, err)
		}
	}
}

// The procedure in the guide: a member without a login, reachable only on loopback, can replace any password.
func TestLostAdministratorPasswordCanBeReplaced(t *testing.T) {
	c := sharedCluster.For(t)
	n, user := c.Nodes[2], addUser(t, c, "forgetful", admin.CreateRoleRequest{}, "administrator")
	t.Run("without a login", func(t *testing.T) {
		n.Setenv(t, "POSTHOUSE_AUTH_REQUIRED", "false")
		must(0, n.Terminate())(t)
		n.Restart()
		c.WaitReady(actor.Timeout)
		change := admin.UpdateUserRequest{Name: user, Password: new("remembered")}
		must(apiAs(n, "").UpdateUser(deadline(t), change))(t)
	})
	must(0, n.Terminate())(t) // the next test starts it again
	api := apiAs(c.Nodes[0], user)
	api.Password = "remembered"
	must(api.Users(deadline(t)))(t)
}

func TestG13LastAdministratorKeepsAPassword(t *testing.T) {
	api, ghost := cluster.Start(t, cluster.Options{Nodes: 1, CA: dir}).Nodes[0].API(), "ghost"
	must(api.CreateUser(deadline(t), admin.CreateUserRequest{Name: ghost, Roles: []string{"administrator"}}))(t)
	first := admin.NameRef{Name: cluster.AdminUser}
	for what, err := range map[string]error{
		"remove the password": errorOf(api.UpdateUser(deadline(t), admin.UpdateUserRequest{NameRef: first, Password: new("")})),
		"remove the user":     errorOf(api.DeleteUser(deadline(t), admin.DeleteRequest{Name: first.Name})),
	} {
		if !errors.Is(err, admin.ErrConflict) {
			t.Errorf("%s: got %v, want a conflict", what, err)
		}
	}
}

// The admin API does not let its users learn what their roles do not permit.
func TestG13StatusRevealsNoContent(t *testing.T) {
	c := sharedCluster.For(t)
	operator := apiAs(c.Nodes[0], addUser(t, c, "operator", admin.CreateRoleRequest{}, "operator"))
	probe := admin.CreateSubscriptionRequest{Name: unique("probe"), Address: "private/pins", Owner: "bob", Selector: "pin LIKE '7%'"}
	if _, err := operator.CreateSubscription(deadline(t), probe); !errors.Is(err, admin.ErrForbidden) {
		t.Errorf("a selector without the receive permission: got %v, want a denial", err)
	}
	bob := connect(t, c.Nodes[0], "bob")
	replyTo := must(bob.receiver("", &goamqp.ReceiverOptions{DynamicAddress: true}))(t).Address()
	must(bob.sender(replyTo, &goamqp.SenderOptions{Name: "to " + replyTo}))(t)
	links := must(operator.Links(deadline(t), admin.ListLinksRequest{
		Node: c.Nodes[0].Name, Address: replyTo}))(t)
	if len(links.Links) != 2 || strings.Contains(fmt.Sprint(links), replyTo) {
		t.Errorf("want two links, without the full name %s: %+v", replyTo, links)
	}
}

// An edge keeps receiving changes when its users do not fit into a message that it would normally buffer.
func TestG13ManyUsersReachAnEdge(t *testing.T) {
	testenv.SoakOnly(t)
	c := cluster.Start(t, cluster.Options{Nodes: 1, CA: dir, AMQPS: true,
		Routers: []cluster.Router{{Name: "edge", To: []string{"a"}, Edge: true, Users: []string{"site-*"}}}})
	api, role := c.Nodes[0].API(), admin.CreateRoleRequest{}
	for i := range 60 {
		role.Send = append(role.Send, fmt.Sprint(i, strings.Repeat("x", 1000)))
	}
	var roles []string
	for range 28 { // 1.7 MB, which is over 2 MiB in base64
		role.Name = unique("large")
		roles = append(roles, must(api.CreateRole(deadline(t), role))(t).Name)
	}
	user := addUser(t, c, "site-large", admin.CreateRoleRequest{}, roles...)
	connect(t, c.Named("edge"), user)
}

func TestG13BrowsingNeedsOnlyReceive(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		site, queue, alice := []string{"site/#"}, unique("site/browsed"), connect(t, c.Nodes[0], "alice")
		must(0, errors.Join(createQueue(alice, queue), alice.send(queue, text("hello"))))(t)
		browser := &goamqp.ReceiverOptions{SourceDistributionMode: goamqp.SourceDistributionModeCopy, SourceCapabilities: []string{"queue"}}
		sender := connect(t, n, addUser(t, c, "site-sender", admin.CreateRoleRequest{Send: site}))
		wantUnauthorized(t, "browse as a sender", errorOf(sender.receiver(queue, browser)))
		reader := connect(t, n, addUser(t, c, "site-reader", admin.CreateRoleRequest{Receive: site}))
		receive(t, must(reader.receiver(queue, browser))(t))
	})
}
