package node

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/endpoint"
)

// scramIterations is the minimum of RFC 7677. The configuration holds the passwords in plain text, so more iterations
// would only slow clients down.
const scramIterations = 4096

// userTable authenticates the users in the configuration.
type userTable struct {
	passwords map[string]string
	keys      map[string]map[string]endpoint.SCRAMKeys // by mechanism, then by user
	secret    []byte                                   // random per process; the source of all salts
}

// authentication returns the SASL settings: passwords, client certificates and, if configured, anonymous access.
func authentication(cfg *config.Config) (*endpoint.Authentication, error) {
	a := &endpoint.Authentication{Anonymous: cfg.AMQP.Anonymous, AllowNoSASL: cfg.AMQP.Anonymous, PlainNeedsTLS: !cfg.AMQP.PlainWithoutTLS}
	if cfg.AMQP.TLS.CA != "" {
		a.External = certs.User
	}
	if len(cfg.Users) == 0 {
		return a, nil
	}
	u, err := newUserTable(cfg.Users)
	if err != nil {
		return nil, err
	}
	a.Check, a.SCRAM = u.check, u.scram
	return a, nil
}

func newUserTable(list []config.User) (*userTable, error) {
	u := &userTable{passwords: map[string]string{}, keys: map[string]map[string]endpoint.SCRAMKeys{}, secret: make([]byte, 32)}
	rand.Read(u.secret)
	for _, mechanism := range []string{"SCRAM-SHA-256", "SCRAM-SHA-512"} {
		u.keys[mechanism] = map[string]endpoint.SCRAMKeys{}
		for _, user := range list {
			k, err := endpoint.DeriveSCRAMKeys(mechanism, user.Name, user.Password, u.salt(mechanism, user.Name), scramIterations)
			if err != nil {
				return nil, fmt.Errorf("users: %q: %w", user.Name, err)
			}
			u.passwords[user.Name], u.keys[mechanism][user.Name] = user.Password, k
		}
	}
	return u, nil
}

func (u *userTable) check(mechanism, user, password string) (string, error) {
	if mechanism != "PLAIN" {
		return "", nil
	}
	if !samePassword(u.passwords[user], password) {
		return "", errors.New("unknown user or wrong password")
	}
	return user, nil
}

// scram returns a user's keys. An unknown user gets a normal salt and random keys, so that a client cannot tell which
// users exist.
func (u *userTable) scram(mechanism, user string) (endpoint.SCRAMKeys, error) {
	if k, ok := u.keys[mechanism][user]; ok {
		return k, nil
	}
	size := sha256.Size
	if mechanism == "SCRAM-SHA-512" {
		size *= 2
	}
	random := make([]byte, 2*size)
	rand.Read(random)
	return endpoint.SCRAMKeys{Salt: u.salt(mechanism, user), Iterations: scramIterations,
		StoredKey: random[:size],
		ServerKey: random[size:]}, nil
}

// salt returns a salt that is stable for the life of the process, whether or not the user exists.
func (u *userTable) salt(mechanism, user string) []byte {
	h := hmac.New(sha256.New, u.secret)
	h.Write([]byte(mechanism + "\x00" + user))
	return h.Sum(nil)[:16]
}

// samePassword compares in constant time. An empty stored password matches nothing.
func samePassword(stored, given string) bool {
	a, b := sha256.Sum256([]byte(stored)), sha256.Sum256([]byte(given))
	return subtle.ConstantTimeCompare(a[:], b[:]) == 1 && stored != ""
}
