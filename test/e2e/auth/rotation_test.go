//go:build e2e

package auth

import (
	"crypto/tls"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// attempt opens a connection with one credential.
type attempt func() (*goamqp.Conn, error)

func bySCRAM(t *testing.T, n *cluster.Node, user, password string) attempt {
	return func() (*goamqp.Conn, error) {
		nc := must(tls.Dial("tcp", n.AMQPS, roots(t)))(t)
		t.Cleanup(func() { nc.Close() })
		loggedIn, err := endpoint.Login(nc, "", endpoint.Credentials{User: user, Password: password, NoPlain: true})
		if err != nil {
			return nil, err
		}
		return goamqp.NewConn(deadline(t), loggedIn, nil)
	}
}

func bySASL(t *testing.T, n *cluster.Node, mechanism goamqp.SASLType, certificates ...tls.Certificate) attempt {
	cfg := roots(t)
	cfg.Certificates = certificates
	return func() (*goamqp.Conn, error) {
		return goamqp.Dial(deadline(t), "amqps://"+n.AMQPS, &goamqp.ConnOptions{SASLType: mechanism, TLSConfig: cfg})
	}
}

func byCertificate(t *testing.T, n *cluster.Node, files certs.Issued) attempt {
	return bySASL(t, n, goamqp.SASLTypeExternal(""), must(tls.LoadX509KeyPair(files.Cert, files.Key))(t))
}

// succeeds retries, because an edge learns of a change only shortly after the request returns.
func (try attempt) succeeds(t *testing.T) (conn *goamqp.Conn) {
	t.Helper()
	var err error
	cluster.Eventually(t, actor.Timeout, func() bool {
		conn, err = try()
		return err == nil
	}, func() string { return fmt.Sprint("cannot log in: ", err) })
	t.Cleanup(func() { conn.Close() })
	must(conn.NewSession(deadline(t), nil))(t)
	return conn
}

func wantClosedWith(t *testing.T, conn *goamqp.Conn, condition goamqp.ErrCond) {
	t.Helper()
	select {
	case <-conn.Done():
		if !strings.Contains(fmt.Sprint(conn.Err()), string(condition)) {
			t.Errorf("closed with %v, want %s", conn.Err(), condition)
		}
	case <-deadline(t).Done():
		t.Fatal("a connection outlives its credential")
	}
}

// wantQuestion checks that a command without --yes stops, and names a loss.
func wantQuestion(t *testing.T, n *cluster.Node, loss string, args ...string) {
	t.Helper()
	if _, err := n.Command(args...); !strings.Contains(fmt.Sprint(err), loss) {
		t.Fatalf("%v: got %v, want a question with %q", args, err, loss)
	}
}

func TestG13RetiringAPasswordClosesOnlyItsConnections(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		const next = "the next password"
		member, name := c.Nodes[0], addUser(t, c, "site-user", everything("site/#"))
		logIn := func(password string) []*goamqp.Conn {
			conns := []*goamqp.Conn{bySCRAM(t, n, name, password).succeeds(t), bySASL(t, n, goamqp.SASLTypePlain(name, password)).succeeds(t)}
			api := apiAs(member, name)
			api.Password = password
			must(api.WhoAmI(deadline(t)))(t)
			return conns
		}
		add := func(password string) error {
			request := admin.UpdateUserRequest{Name: name, Password: &password, KeepOldPassword: true}
			return errorOf(member.API().UpdateUser(deadline(t), request))
		}

		old := logIn(password)
		must(0, add(next))(t)
		must(0, add(next))(t) // a repetition changes nothing
		if err := add("a third password"); !errors.Is(err, admin.ErrConflict) {
			t.Errorf("a third password: %v", err)
		}
		current := logIn(next)
		old = append(old, logIn(password)...)
		if out := must(member.Command("user", "credentials", name))(t); !regexp.MustCompile(`current +2\n.* old +4\n`).MatchString(out) {
			t.Errorf("want 2 connections with the current password, and 4 with the old:\n%s", out)
		}

		wantQuestion(t, member, "closes 4 connections", "user", "retire-password", name)
		must(old[0].NewSession(deadline(t), nil))(t)
		must(member.Command("user", "retire-password", name, "--yes"))(t)
		for _, conn := range old {
			wantClosedWith(t, conn, goamqp.ErrCondConnectionForced)
		}
		if _, err := bySCRAM(t, n, name, password)(); err == nil {
			t.Error("the retired password logs in")
		}
		for _, conn := range current {
			must(conn.NewSession(deadline(t), nil))(t)
		}
	})
}

func TestG13RevokedCertificateStaysOut(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		member, name := c.Nodes[0], addUser(t, c, "site-user", everything("site/#"))
		files := user(t, name)
		lost := byCertificate(t, n, files)
		thief := lost.succeeds(t)
		wantQuestion(t, member, "closes 1 connection", "cert", "revoke", files.Cert)
		replacement := byCertificate(t, n, user(t, name))
		owner := replacement.succeeds(t)

		must(member.Command("cert", "revoke", strings.ToLower(files.Serial), "--yes"))(t)
		wantClosedWith(t, thief, goamqp.ErrCondUnauthorizedAccess)
		must(owner.NewSession(deadline(t), nil))(t)

		must(member.API().DeleteUser(deadline(t), admin.DeleteRequest{Name: name}))(t)
		wantClosedWith(t, owner, goamqp.ErrCondUnauthorizedAccess)
		must(member.API().CreateUser(deadline(t), admin.CreateUserRequest{Name: name}))(t)
		replacement.succeeds(t)
		if _, err := lost(); err == nil {
			t.Error("the revoked certificate logs in")
		}

		must(member.Command("cert", "unrevoke", files.Serial))(t)
		lost.succeeds(t)
	})
}
