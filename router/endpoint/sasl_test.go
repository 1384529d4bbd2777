package endpoint

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// wantSASL reads one SASL frame.
func wantSASL[T amqp.SASLBody](peer *testPeer) T {
	peer.t.Helper()
	synctest.Wait()
	peer.mu.Lock()
	defer peer.mu.Unlock()
	f, rest, ok, err := amqp.NextFrame(peer.in, 512)
	if err != nil || !ok || f.Type != amqp.FrameSASL {
		peer.t.Fatalf("got %x (%v), want a SASL frame", peer.in, err)
	}
	body, err := amqp.DecodeSASL(f.Body)
	if err != nil {
		peer.t.Fatal(err)
	}
	x, ok := body.(T)
	if !ok {
		peer.t.Fatalf("got %T", body)
	}
	peer.in = append([]byte(nil), rest...)
	return x
}

func saslFrame(x amqp.SASLBody) []byte { return amqp.AppendSASLFrame(nil, x) }

func check(mechanism, user, password string) (string, error) {
	switch {
	case mechanism == "PLAIN" && user == "alice" && password == "secret":
		return "alice", nil
	case mechanism == "PLAIN" && user == "slow":
		return "", fmt.Errorf("directory: %w", ErrTemporary)
	case mechanism == "ANONYMOUS" || mechanism == "":
		return "nobody", nil
	}
	return "", errors.New("wrong")
}

func TestSASLServerAcceptsOnlyValidLoginsByOfferedMechanisms(t *testing.T) {
	plain := func(s string) amqp.SASLBody {
		return &amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte(strings.ReplaceAll(s, "|", "\x00"))}
	}
	anyKeys := func(_, _ string) ([]SCRAMKeys, error) { return []SCRAMKeys{{}}, nil }
	for _, c := range []struct {
		name     string
		auth     Authentication
		init     amqp.SASLBody
		code     amqp.SASLCode
		identity string
	}{
		{"anonymous", Authentication{Anonymous: true}, &amqp.SASLInit{Mechanism: "ANONYMOUS"}, amqp.SASLOK, ""},
		{"anonymous with trace", Authentication{Anonymous: true, Check: check},
			&amqp.SASLInit{Mechanism: "ANONYMOUS", InitialResponse: []byte("me@host")}, amqp.SASLOK, "nobody"},
		{"anonymous not offered", Authentication{Check: check}, &amqp.SASLInit{Mechanism: "ANONYMOUS"}, amqp.SASLAuth, ""},
		{"plain", Authentication{Check: check}, plain("|alice|secret"), amqp.SASLOK, "alice"},
		{"plain with matching authzid", Authentication{Check: check}, plain("alice|alice|secret"), amqp.SASLOK, "alice"},
		{"plain with another authzid", Authentication{Check: check}, plain("bob|alice|secret"), amqp.SASLAuth, ""},
		{"plain with a wrong password", Authentication{Check: check}, plain("|alice|guess"), amqp.SASLAuth, ""},
		{"plain malformed", Authentication{Check: check}, plain("alice"), amqp.SASLAuth, ""},
		{"plain with extra fields", Authentication{Check: check}, plain("|alice|secret|"), amqp.SASLAuth, ""},
		{"plain not offered", Authentication{Anonymous: true}, plain("|alice|secret"), amqp.SASLAuth, ""},
		{"SCRAM with a huge nonce", Authentication{SCRAM: anyKeys},
			&amqp.SASLInit{Mechanism: mechSCRAM256, InitialResponse: []byte("n,,n=alice,r=" + strings.Repeat("x", maxSCRAMBytes))},
			amqp.SASLAuth, ""},
		{"other mechanism", Authentication{Anonymous: true, Check: check}, &amqp.SASLInit{Mechanism: "GSSAPI"}, amqp.SASLAuth, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			runScript(t, Config{Authenticate: &c.auth}, false, &recorder{}, func(peer *testPeer) {
				peer.writeBytes(amqp.HeaderSASL.Append(nil))
				peer.wantHeader(amqp.HeaderSASL)
				wantSASL[*amqp.SASLMechanisms](peer)
				peer.writeBytes(saslFrame(c.init))
				if o := wantSASL[*amqp.SASLOutcome](peer); o.Code != c.code {
					t.Fatalf("code %d", o.Code)
				}
				if c.code != amqp.SASLOK {
					peer.wantEOF()
					if err := peer.wantRun(); !errors.Is(err, ErrAuthentication) {
						t.Errorf("Run: %v", err)
					}
					return
				}
				peer.hello(nil)
				if got := peer.c.Identity(); got != c.identity {
					t.Errorf("identity %q", got)
				}
				if got := peer.c.Mechanism(); got != string(c.init.(*amqp.SASLInit).Mechanism) {
					t.Errorf("mechanism %q", got)
				}
			})
		})
	}
}

func TestG16OverloadNeverFailsALogin(t *testing.T) {
	lateCheck := func(mechanism, user, password string) (string, error) {
		time.Sleep(2 * defaultHandshakeTimeout)
		return check(mechanism, user, password)
	}
	logIn := func(user string, then func(*testPeer)) {
		runScript(t, Config{Authenticate: &Authentication{Check: lateCheck}}, false, &recorder{}, func(peer *testPeer) {
			peer.writeBytes(amqp.HeaderSASL.Append(nil))
			peer.wantHeader(amqp.HeaderSASL)
			wantSASL[*amqp.SASLMechanisms](peer)
			peer.writeBytes(saslFrame(&amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00" + user + "\x00secret")}))
			time.Sleep(2 * defaultHandshakeTimeout)
			then(peer)
		})
	}
	logIn("alice", func(peer *testPeer) {
		if o := wantSASL[*amqp.SASLOutcome](peer); o.Code != amqp.SASLOK {
			t.Errorf("got code %d", o.Code)
		}
		peer.hello(nil)
	})
	logIn("slow", func(peer *testPeer) {
		peer.wantEOF() // without an outcome
		if err := peer.wantRun(); !errors.Is(err, ErrTemporary) {
			t.Errorf("Run: %v", err)
		}
	})
}

func TestSASLServerOffersTheConfiguredMechanisms(t *testing.T) {
	for _, c := range []struct {
		auth Authentication
		want []amqp.Symbol
	}{
		{Authentication{}, []amqp.Symbol{"ANONYMOUS"}},
		{Authentication{Anonymous: true}, []amqp.Symbol{"ANONYMOUS"}},
		{Authentication{Check: check}, []amqp.Symbol{"PLAIN"}},
		{Authentication{Check: check, Anonymous: true}, []amqp.Symbol{"PLAIN", "ANONYMOUS"}},
	} {
		runScript(t, Config{Authenticate: &c.auth}, false, &recorder{}, func(peer *testPeer) {
			peer.writeBytes(amqp.HeaderSASL.Append(nil))
			peer.wantHeader(amqp.HeaderSASL)
			if m := wantSASL[*amqp.SASLMechanisms](peer); !reflect.DeepEqual(m.Mechanisms, c.want) {
				t.Errorf("offered %v, want %v", m.Mechanisms, c.want)
			}
			_ = peer.nc.Close()
			peer.wantRun()
		})
	}
}

func TestSASLPlainWithoutInitialResponseGetsAChallenge(t *testing.T) {
	runScript(t, Config{Authenticate: &Authentication{Check: check}}, false, &recorder{}, func(peer *testPeer) {
		// The client pipelines its header and sasl-init, without an initial response.
		b := amqp.HeaderSASL.Append(nil)
		peer.writeBytes(append(b, saslFrame(&amqp.SASLInit{Mechanism: "PLAIN"})...))
		peer.wantHeader(amqp.HeaderSASL)
		wantSASL[*amqp.SASLMechanisms](peer)
		wantSASL[*amqp.SASLChallenge](peer)
		b = saslFrame(&amqp.SASLResponse{Response: []byte("\x00alice\x00secret")})
		b = amqp.HeaderAMQP.Append(b)
		peer.writeBytes(append(b, frameBytes(0, &amqp.Open{ContainerID: "them"}, nil)...))
		if o := wantSASL[*amqp.SASLOutcome](peer); o.Code != amqp.SASLOK {
			t.Errorf("got code %d", o.Code)
		}
		peer.wantHeader(amqp.HeaderAMQP)
		next[*amqp.Open](peer)
	})
}

func TestGarbageDuringSASLFailsTheHandshake(t *testing.T) {
	for name, input := range map[string][]byte{
		"AMQP frame":      frameBytes(0, &amqp.Open{ContainerID: "x"}, nil),
		"empty frame":     {0, 0, 0, 8, 2, 1, 0, 0},
		"outcome":         saslFrame(&amqp.SASLOutcome{}),
		"large frame":     {0, 1, 0, 0, 2, 1, 0, 0},
		"no frame at all": []byte("hello there"),
		"garbage inside":  {0, 0, 0, 10, 2, 1, 0, 0, 1, 2},
	} {
		t.Run(name, func(t *testing.T) {
			runScript(t, Config{Authenticate: &Authentication{Anonymous: true}}, false, &recorder{}, func(peer *testPeer) {
				peer.writeBytes(amqp.HeaderSASL.Append(nil))
				peer.wantHeader(amqp.HeaderSASL)
				wantSASL[*amqp.SASLMechanisms](peer)
				peer.writeBytes(input)
				peer.wantEOF()
				if err := peer.wantRun(); !errors.Is(err, ErrHandshake) {
					t.Errorf("Run: %v", err)
				}
			})
		})
	}
}

func TestSASLClientLogsInOrReportsWhyItCannot(t *testing.T) {
	for _, c := range []struct {
		name   string
		cred   Credentials
		offer  []amqp.Symbol
		init   *amqp.SASLInit // nil if the client must not send one
		code   amqp.SASLCode
		failed error
	}{
		{"anonymous", Credentials{}, []amqp.Symbol{"PLAIN", "ANONYMOUS"},
			&amqp.SASLInit{Mechanism: "ANONYMOUS", InitialResponse: []byte{}, Hostname: "host"}, amqp.SASLOK, nil},
		{"plain", Credentials{User: "u", Password: "p"}, []amqp.Symbol{"PLAIN"},
			&amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00u\x00p"), Hostname: "host"}, amqp.SASLOK, nil},
		{"wrong", Credentials{User: "u", Password: "p"}, []amqp.Symbol{"PLAIN"}, &amqp.SASLInit{Mechanism: "PLAIN",
			InitialResponse: []byte("\x00u\x00p"), Hostname: "host"}, amqp.SASLAuth, ErrAuthentication},
		{"temporary failure", Credentials{}, []amqp.Symbol{"ANONYMOUS"},
			&amqp.SASLInit{Mechanism: "ANONYMOUS", InitialResponse: []byte{}, Hostname: "host"}, amqp.SASLSysTemp, ErrTemporary},
		{"not offered", Credentials{}, []amqp.Symbol{"PLAIN"}, nil, 0, ErrAuthentication},
		{"plain ruled out", Credentials{User: "u", Password: "p", NoPlain: true}, []amqp.Symbol{"PLAIN"}, nil, 0, ErrAuthentication},
	} {
		t.Run(c.name, func(t *testing.T) {
			runScript(t, Config{SASL: &c.cred, Hostname: "host"}, true, &recorder{}, func(peer *testPeer) {
				peer.wantHeader(amqp.HeaderSASL)
				peer.writeBytes(append(amqp.HeaderSASL.Append(nil), saslFrame(&amqp.SASLMechanisms{Mechanisms: c.offer})...))
				if c.init != nil {
					if got := wantSASL[*amqp.SASLInit](peer); !reflect.DeepEqual(got, c.init) {
						t.Fatalf("got %+v", got)
					}
					peer.writeBytes(saslFrame(&amqp.SASLOutcome{Code: c.code}))
				}
				if c.failed != nil {
					peer.wantEOF()
					if err := peer.wantRun(); !errors.Is(err, c.failed) {
						t.Errorf("Run: %v", err)
					}
					return
				}
				peer.wantHeader(amqp.HeaderAMQP)
				peer.writeBytes(amqp.HeaderAMQP.Append(nil))
				next[*amqp.Open](peer)
			})
		})
	}
}
