//go:build e2e

package client

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/client"
)

// wantError fails the test unless err contains text, and is temporary or permanent as given.
func wantError(t *testing.T, err error, isTemporary bool, text string) {
	t.Helper()
	if err == nil || client.IsTemporary(err) != isTemporary || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v (temporary: %t), want an error with %q (temporary: %t)", err, client.IsTemporary(err), text, isTemporary)
	}
}

const (
	temporary = true
	permanent = false
)

func TestConnectTellsPermanentErrorsFromTemporaryOnes(t *testing.T) {
	f := begin(t)
	down := "amqps://" + testenv.FreeAddress(t)
	connectWith := func(urls string, change func(*client.Options)) error {
		o := f.options()
		change(o)
		c, err := client.Connect(f.ctx, urls, o)
		if err == nil {
			c.Close()
		}
		return err
	}

	wantError(t, connectWith(down, func(*client.Options) {}), temporary, "connection refused")
	wantError(t, connectWith(f.url(), func(o *client.Options) { o.CAFile = "" }), permanent, "ca.crt")

	err := connectWith(down+","+f.url(), func(o *client.Options) { o.Password = "wrong" })
	if wantError(t, err, permanent, `"alice"`); !errors.Is(err, client.ErrLoginRefused) {
		t.Errorf("a wrong password: got %v", err)
	}
	err = connectWith(f.url(), func(o *client.Options) { *o = client.Options{CAFile: o.CAFile} })
	if wantError(t, err, permanent, "set a user"); !errors.Is(err, client.ErrLoginRequired) {
		t.Errorf("no login: got %v", err)
	}
}

func TestConnectPassesANodeThatIsDownAndOneThatIsSilent(t *testing.T) {
	f := begin(t)
	silent := must(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer silent.Close()
	c := connect(t, "amqps://"+testenv.FreeAddress(t)+", amqps://"+silent.Addr().String()+", "+f.url(), f.options())
	if c.URL() != f.url() {
		t.Errorf("connected to %s, want %s", c.URL(), f.url())
	}
}

func TestCertificateLogsIn(t *testing.T) {
	f := begin(t)
	issued := must(certs.Issue(caDir, certs.Request{User: "alice", Validity: time.Hour, Overwrite: true}))(t)
	certificate := must(tls.LoadX509KeyPair(issued.Cert, issued.Key))(t)
	c := connect(t, f.url(), &client.Options{CAFile: f.options().CAFile, TLS: &tls.Config{Certificates: []tls.Certificate{certificate}}})
	check(t, c.Publish(f.ctx, "topic://certified", numbered(1)))
}

func TestClientsSpreadOverTheirURLs(t *testing.T) {
	f := begin(t)
	o := f.options()
	o.KeepURLOrder = false
	used := map[string]bool{}
	await(t, "both URLs were used", func() bool {
		c := connect(t, f.url()+",amqps://"+f.node.AMQPS, o)
		defer c.Close()
		used[c.URL()] = true
		return len(used) == 2
	})
}

func TestG16ClientReadsItsFilesAtEachDial(t *testing.T) {
	f := begin(t)
	dir := t.TempDir()
	read := func(path string) string { return string(must(os.ReadFile(path))(t)) }
	// certified returns a certificate and its key.
	certified := func(user string) string {
		issued := must(certs.Issue(caDir, certs.Request{User: user, Validity: time.Hour, Overwrite: true}))(t)
		return read(issued.Cert) + read(issued.Key)
	}
	must(certs.InitCA(dir, "other", time.Hour))(t)
	f.addUser("rotating")
	ca := f.options().CAFile
	file := filepath.Join(dir, "file")
	write := func(text string) { check(t, os.WriteFile(file, []byte(text), 0o600)) }
	for _, test := range []struct {
		options                 client.Options
		right, wrong, complaint string
	}{
		{client.Options{CAFile: file, User: "rotating", Password: password}, read(ca), read(filepath.Join(dir, "ca.crt")), "unknown authority"},
		{client.Options{CAFile: ca, User: "rotating", PasswordFile: file}, password + "\n", password[:4], "another password"},
		{client.Options{CAFile: ca, CertFile: file, KeyFile: file}, certified("rotating"), certified("nobody"), "does not accept the certificate"},
	} {
		write(test.right)
		c := connect(t, f.url(), &test.options)
		check(t, os.Remove(file))
		f.reconnect(c)
		write("")
		f.reconnect(c)

		write(test.wrong)
		f.disconnect(c)
		f.proxy.Heal()
		await(t, "the client reports "+test.complaint, func() bool {
			err := c.Publish(brief(t), "rotating", numbered(1))
			return err != nil && strings.Contains(err.Error(), test.complaint)
		})
		write(test.right)
		check(t, c.Publish(f.ctx, "topic://rotating", numbered(1)))
		check(t, c.Close())
	}
}

func (f *fixture) addUser(name string) {
	f.Helper()
	create := f.node.Cmd("user", "add", name, "--role", cluster.EveryAddress, "--password-stdin")
	create.Stdin = strings.NewReader(password)
	if out, err := create.CombinedOutput(); err != nil {
		f.Fatalf("%v: %s", err, out)
	}
}

func TestClientStopsWhenItsUserIsRemoved(t *testing.T) {
	f := begin(t)
	f.addUser("leaver")
	o := f.options()
	o.User = "leaver"
	c := connect(t, f.url(), o)
	consumer := f.subscribe(c, client.Subscription{Address: "leaver"})

	f.disconnect(c)
	f.admin("user", "rm", "leaver", "--yes")
	f.proxy.Heal()

	_, err := consumer.Receive(f.ctx)
	wantError(t, err, permanent, "the login was refused")
	wantError(t, c.Publish(f.ctx, "leaver", numbered(1)), permanent, "the login was refused")
}

func TestOperationsTimeOutWithTheReasonAndWorkAgainAfterTheOutage(t *testing.T) {
	f := begin(t)
	o := f.options()
	c := connect(t, f.url(), o)
	f.disconnect(c)

	err := c.Publish(brief(t), "outage", numbered(1))
	if wantError(t, err, temporary, f.proxy.Address()); errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("a message that was never sent is in doubt: %v", err)
	}
	_, err = c.Subscribe(brief(t), client.Subscription{Address: "outage"})
	wantError(t, err, temporary, f.proxy.Address())

	f.proxy.Heal()
	consumer := f.subscribe(c, client.Subscription{Address: "outage"})
	check(t, c.Publish(f.ctx, "outage", numbered(2)))
	f.receive(consumer, "2")
}
