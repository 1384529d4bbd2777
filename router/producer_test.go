package router

import (
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/store"
)

// naming is a store that keeps all, and says whose messages have a name.
type naming struct {
	*fakeStore
	of store.Deduplication
}

func (s *naming) Deduplication(string) store.Deduplication {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.of
}

func (s *naming) set(all bool) {
	s.mu.Lock()
	s.of.All = all
	s.mu.Unlock()
	s.policed()
}

// keys are those of what was published since the last time.
func (s *naming) keys() (keys []*store.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.published {
		keys = append(keys, p.Key)
	}
	s.published = nil
	return keys
}

func newNaming(t *testing.T) *naming {
	st, kept := keeping()
	t.Cleanup(func() { close(kept) })
	go func() {
		for p := range kept {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
	}()
	return &naming{st, store.Deduplication{Window: store.KeyWindow{Millis: 5000, Messages: 70}}}
}

// startNaming makes a router where clients log in with any name.
func startNaming(t *testing.T, s *naming) *Router {
	return start(t, func(c *Config) {
		c.Store = s
		c.Authenticate = &endpoint.Authentication{Anonymous: true, AllowNoSASL: true, Check: func(_, user, _ string) (string, error) { return user, nil }}
	})[0]
}

func producing(name any) *goamqp.SenderOptions {
	return &goamqp.SenderOptions{Properties: map[string]any{"posthouse:producer": name}}
}

// senderOf attaches as a user and container.
func senderOf(t *testing.T, r *Router, user, container, address string, o *goamqp.SenderOptions) *goamqp.Sender {
	t.Helper()
	options := &goamqp.ConnOptions{ContainerID: container}
	if user != "" {
		options.SASLType = goamqp.SASLTypePlain(user, "x")
	}
	conn, err := goamqp.Dial(background(t), r.url(), options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	snd, err := s.NewSender(background(t), address, o)
	if err != nil {
		t.Fatal(err)
	}
	return snd
}

func withID(id any) *goamqp.Message {
	m := goamqp.NewMessage([]byte("x"))
	m.Properties = &goamqp.MessageProperties{MessageID: id}
	return m
}

func sendAll(t *testing.T, s *goamqp.Sender, ids ...any) {
	t.Helper()
	for _, id := range ids {
		if err := s.Send(background(t), withID(id), nil); err != nil {
			t.Fatalf("message %v: %v", id, err)
		}
	}
}

// The same message has the same key over any link, and no two others have.
func TestAProducersMessagesHaveKeys(t *testing.T) {
	st := newNaming(t)
	r := startNaming(t, st)
	ids := []any{uint64(1), uint64(1000), "1", []byte("1"), "", goamqp.UUID{15: 1}, strings.Repeat("long", 1000)}
	seen := map[store.Key]string{}
	for _, who := range []struct{ user, name string }{{"", "p"}, {"", "q"}, {"me", "p"}, {"m", "ep"}} {
		var first []*store.Key
		for i := range 2 {
			s := senderOf(t, r, who.user, fmt.Sprint("container", i), "a", producing(who.name))
			if p := s.Properties(); p["posthouse:producer"] != who.name || p["posthouse:producer-window"] != uint64(5000) || p["posthouse:producer-messages"] != uint64(70) {
				t.Errorf("the attach was answered with %v", p)
			}
			sendAll(t, s, ids...)
			keys := st.keys()
			if first == nil {
				first = keys
			}
			for j, k := range keys {
				if k == nil || *k != *first[j] || k.Window != st.of.Window {
					t.Fatalf("%v: %v is %v, and was %v", who, ids[j], k, first[j])
				}
			}
		}
		for j, k := range first {
			name := fmt.Sprint(who, j)
			if other := seen[*k]; other != "" {
				t.Errorf("%s has the key of %s", name, other)
			}
			seen[*k] = name
		}
	}
	sendAll(t, sender(t, r, "a", nil), ids...)
	for _, k := range st.keys() {
		if k != nil {
			t.Error("a message of nobody has a key")
		}
	}
}

// A relay names its producer, too, and so does who sends large messages.
func TestKeysOfRelaysAndLargeMessages(t *testing.T) {
	st := newNaming(t)
	r := startNaming(t, st)
	relay, direct := senderOf(t, r, "", "c", "", producing("p")), senderOf(t, r, "", "c", "a", producing("p"))
	sendAll(t, direct, "1")
	m, address := withID("1"), "a"
	m.Properties.To = &address
	if err := relay.Send(background(t), m, nil); err != nil {
		t.Fatal(err)
	}
	for _, size := range []int{forward.MaxInline + 1, 3 << 20} {
		m := withID("1")
		m.Data = [][]byte{make([]byte, size)}
		if err := direct.Send(background(t), m, nil); err != nil {
			t.Fatal(err)
		}
	}
	keys := st.keys()
	for i, k := range keys {
		if len(keys) != 4 || k == nil || *k != *keys[0] {
			t.Errorf("message %d of %d has the key %v", i, len(keys), k)
		}
	}
}

func TestWhoIsNoProducerIsRefused(t *testing.T) {
	st := newNaming(t)
	st.distribution = map[string]store.Distribution{"jobs": store.Balanced}
	r := startNaming(t, st)
	for _, test := range []struct {
		name    any
		address string
		want    string
	}{
		{"", "a", "must not be empty"},
		{int64(1), "a", "must be a string"},
		{"p", "jobs", "anycast address"},
	} {
		_, err := session(t, r).NewSender(background(t), test.address, producing(test.name))
		var e *goamqp.Error
		if !errors.As(err, &e) || e.Condition != goamqp.ErrCondInvalidField || !strings.Contains(e.Description, test.want) || e.Info["property"] != "posthouse:producer" {
			t.Errorf("%v at %s: got %v", test.name, test.address, err)
		}
	}
	_, err := session(t, r).NewSender(background(t), "", &goamqp.SenderOptions{DynamicAddress: true, Properties: producing("p").Properties})
	if err == nil || !strings.Contains(err.Error(), "temporary") {
		t.Errorf("a temporary address: got %v", err)
	}
}

// What is kept for whoever comes is known again like anything that is kept.
func TestAQueuesProducersHaveKeys(t *testing.T) {
	st := newNaming(t)
	st.distribution = map[string]store.Distribution{"jobs": store.Queue}
	sendAll(t, senderOf(t, startNaming(t, st), "anna", "c", "jobs", producing("p")), "1")
	if keys := st.keys(); len(keys) != 1 || keys[0] == nil {
		t.Errorf("got %v", keys)
	}
}

// A producer's message without an id is rejected, with the remedy, and reaches nobody: also where nothing is kept.
func TestAProducersMessageNeedsAnID(t *testing.T) {
	st := newNaming(t)
	r := startNaming(t, st)
	rcv := receiver(t, r, "a", 10)
	reaches(t, r, "a", 1)
	s := senderOf(t, r, "", "c", "a", producing("p"))
	for _, kind := range []store.AdmissionKind{store.Direct, store.Durable} {
		st.mu.Lock()
		st.admission = store.Admission{Kind: kind}
		st.mu.Unlock()
		err := s.Send(background(t), goamqp.NewMessage([]byte("x")), nil)
		var e *goamqp.Error
		if !errors.As(err, &e) || e.Condition != goamqp.ErrCondInvalidField || !strings.Contains(e.Description, "set one") {
			t.Errorf("got %v", err)
		}
	}
	sendAll(t, s, "1")
	if m := receive(t, rcv); m.Properties == nil || m.Properties.MessageID != "1" {
		t.Errorf("got %v", m.Properties)
	}
}

// An address's policy makes producers of all, by their container-ids, from one message to the next.
func TestContainersAreProducers(t *testing.T) {
	st := newNaming(t)
	r := startNaming(t, st)
	a, b, named := senderOf(t, r, "", "a", "x", nil), senderOf(t, r, "", "b", "x", nil), senderOf(t, r, "", "a", "x", producing("a"))
	sendAll(t, a, "1")
	st.set(true)
	for _, s := range []*goamqp.Sender{a, b, named, senderOf(t, r, "", "a", "x", nil)} {
		sendAll(t, s, "1")
	}
	st.set(false)
	sendAll(t, a, "1")
	k := st.keys()
	if k[0] != nil || k[5] != nil || *k[1] == *k[2] || *k[1] == *k[3] || *k[1] != *k[4] {
		t.Errorf("keys %v", k)
	}
	st.set(true)
	if p := senderOf(t, r, "", "a", "x", nil).Properties(); p["posthouse:producer-window"] != uint64(5000) {
		t.Errorf("the attach was answered with %v", p)
	}
	if err := a.Send(background(t), goamqp.NewMessage(nil), nil); err == nil || !strings.Contains(err.Error(), "deduplicate: container") {
		t.Errorf("got %v", err)
	}
}

// Where container-ids count, a client without one is told so when it attaches.
func TestNoContainerIsNoProducer(t *testing.T) {
	st := newNaming(t)
	st.of.All = true
	r := startNaming(t, st)
	nc, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	w := &rawConn{t: t, nc: nc}
	if _, err := nc.Write(amqp.HeaderAMQP.Append(nil)); err != nil {
		t.Fatal(err)
	}
	w.say(&amqp.Open{MaxFrameSize: 64 << 10})
	w.say(&amqp.Begin{IncomingWindow: 10, OutgoingWindow: 10, HandleMax: 10})
	w.say(&amqp.Attach{Name: "wire", Role: amqp.RoleSender, InitialDeliveryCount: amqp.Some(uint32(0)), Source: &amqp.Source{}, Target: &amqp.Target{Address: "a"}})
	if d, _ := next[*amqp.Detach](w); d.Error == nil || !strings.Contains(d.Error.Description, "container-id") {
		t.Errorf("got %+v", d)
	}
}
