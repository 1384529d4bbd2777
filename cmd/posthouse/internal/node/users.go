package node

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/router/endpoint"
)

// scramIterations is what RFC 7677 asks for at least. The passwords lie in the configuration as they are: more would only slow clients.
const scramIterations = 4096

// users are those of the configuration.
type users struct {
	passwords map[string]string
	keys      map[string]map[string]endpoint.SCRAMKeys // by mechanism and user
	secret    []byte                                   // of this process: what is made up for users that don't exist comes from it
}

// authentication lets users in by their passwords or certificates, and others if the operator wants.
func authentication(cfg *config.Config) (*endpoint.Authentication, error) {
	a := &endpoint.Authentication{Anonymous: cfg.AMQP.Anonymous, AllowNoSASL: cfg.AMQP.Anonymous, PlainNeedsTLS: !cfg.AMQP.PlainWithoutTLS}
	if cfg.AMQP.TLS.CA != "" {
		a.External = certs.User
	}
	if len(cfg.Users) == 0 {
		return a, nil
	}
	u, err := newUsers(cfg.Users)
	if err != nil {
		return nil, err
	}
	a.Check, a.SCRAM = u.check, u.scram
	return a, nil
}

func newUsers(list []config.User) (*users, error) {
	u := &users{passwords: map[string]string{}, keys: map[string]map[string]endpoint.SCRAMKeys{}, secret: make([]byte, 32)}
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

func (u *users) check(mechanism, user, password string) (string, error) {
	if mechanism != "PLAIN" {
		return "", nil
	}
	if !samePassword(u.passwords[user], password) {
		return "", errors.New("no such user, or not the password")
	}
	return user, nil
}

// scram finds a user's keys. A user that does not exist has a salt like all others, and keys that no password fits.
func (u *users) scram(mechanism, user string) (endpoint.SCRAMKeys, error) {
	if k, ok := u.keys[mechanism][user]; ok {
		return k, nil
	}
	size := sha256.Size
	if mechanism == "SCRAM-SHA-512" {
		size *= 2
	}
	none := make([]byte, 2*size)
	rand.Read(none)
	return endpoint.SCRAMKeys{Salt: u.salt(mechanism, user), Iterations: scramIterations, StoredKey: none[:size], ServerKey: none[size:]}, nil
}

// salt is the same for the same user, whether he exists or not, for as long as the process lives.
func (u *users) salt(mechanism, user string) []byte {
	h := hmac.New(sha256.New, u.secret)
	h.Write([]byte(mechanism + "\x00" + user))
	return h.Sum(nil)[:16]
}

// samePassword compares without telling by its duration how much is right. An empty password is nobody's.
func samePassword(have, given string) bool {
	a, b := sha256.Sum256([]byte(have)), sha256.Sum256([]byte(given))
	return subtle.ConstantTimeCompare(a[:], b[:]) == 1 && have != ""
}
