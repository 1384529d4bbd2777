package endpoint

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/xdg-go/scram"

	"github.com/posthouse/posthouse/router/amqp"
)

func scramHash(mechanism amqp.Symbol) scram.HashGeneratorFcn {
	if mechanism == mechSCRAM512 {
		return scram.SHA512
	}
	return scram.SHA256
}

// DeriveSCRAMKeys computes the keys to store for a password. mechanism is "SCRAM-SHA-256" or "SCRAM-SHA-512". The running time is
// proportional to iterations, for which RFC 7677 recommends at least 4096. DeriveSCRAMKeys returns an error if user or password
// is not valid under SASLprep.
func DeriveSCRAMKeys(mechanism, user, password string, salt []byte, iterations int) (SCRAMKeys, error) {
	client, err := scramHash(amqp.Symbol(mechanism)).NewClient(user, password, "")
	if err != nil {
		return SCRAMKeys{}, err
	}
	stored, err := client.GetStoredCredentialsWithError(scram.KeyFactors{Salt: string(salt), Iters: iterations})
	if err != nil {
		return SCRAMKeys{}, err
	}
	return SCRAMKeys{Salt: salt, Iterations: iterations, StoredKey: stored.StoredKey, ServerKey: stored.ServerKey}, nil
}

var errSCRAMProof = errors.New("unknown user or wrong password")

// maxSCRAMBytes bounds a client's SCRAM message, which needs room only for two names and a nonce. A large message would cost much
// memory, because the scram library splits the message at each comma, and keeps several copies until the client answers the
// challenge.
const maxSCRAMBytes = 2 << 10

func (c *Conn) checkSCRAMSize(mechanism amqp.Symbol, message []byte) error {
	if len(message) <= maxSCRAMBytes {
		return nil
	}
	err := fmt.Errorf("the SCRAM message has %d bytes, and the limit is %d; check the user name", len(message), maxSCRAMBytes)
	return c.finishAuth(mechanism, "", err)
}

// checkSCRAM runs the server side of a SCRAM exchange: the client sends its user name, the server sends a challenge, and the
// client sends a proof of the password. checkSCRAM returns the server signature for the sasl-outcome.
//
// A user can have several passwords, but a scram.ServerConversation checks only one. So checkSCRAM replays the client's two
// messages in a new conversation for each password. All conversations use the same nonce and salt, and therefore produce the
// challenge that the client has answered.
func (c *Conn) checkSCRAM(init *amqp.SASLInit) ([]byte, error) {
	clientFirst, err := c.firstResponse(init)
	if err != nil {
		return nil, err
	}
	if err := c.checkSCRAMSize(init.Mechanism, clientFirst); err != nil {
		return nil, err
	}
	exchange := scramExchange{hash: scramHash(init.Mechanism), nonce: rand.Text(), clientFirst: string(clientFirst)}
	var passwords []SCRAMKeys
	_, challenge, err := exchange.start(func(user string) (_ SCRAMKeys, err error) {
		passwords, err = c.cfg.Authenticate.SCRAM(string(init.Mechanism), user)
		if err != nil || len(passwords) == 0 {
			return SCRAMKeys{}, cmp.Or(err, errSCRAMProof)
		}
		return passwords[0], nil
	})
	if err != nil {
		return nil, c.finishAuth(init.Mechanism, "", err)
	}
	proof, err := c.challenge([]byte(challenge))
	if err != nil {
		return nil, err
	}
	if err := c.checkSCRAMSize(init.Mechanism, proof); err != nil {
		return nil, err
	}
	user, signature, err := exchange.verify(string(proof), passwords)
	return []byte(signature), c.finishAuth(init.Mechanism, user, err)
}

// scramExchange holds what the server's conversations with one client have in common.
type scramExchange struct {
	hash        scram.HashGeneratorFcn
	nonce       string
	clientFirst string
}

// start returns a conversation that awaits the client's proof, and the challenge to send to the client.
func (x scramExchange) start(lookup func(user string) (SCRAMKeys, error)) (*scram.ServerConversation, string, error) {
	server, err := x.hash.NewServer(func(user string) (scram.StoredCredentials, error) {
		k, err := lookup(user)
		return scram.StoredCredentials{Salt: string(k.Salt), Iters: k.Iterations,
			StoredKey: k.StoredKey, ServerKey: k.ServerKey}, err
	})
	if err != nil {
		return nil, "", err
	}
	conv := server.WithNonceGenerator(func() string { return x.nonce }).NewConversation()
	challenge, err := conv.Step(x.clientFirst)
	return conv, challenge, err
}

// verify returns the user and the server signature if the client's proof matches one of the passwords.
func (x scramExchange) verify(proof string, passwords []SCRAMKeys) (user, signature string, err error) {
	for _, keys := range passwords {
		conv, _, err := x.start(func(string) (SCRAMKeys, error) { return keys, nil })
		if err != nil {
			return "", "", err
		}
		signature, err := conv.Step(proof)
		if err != nil || !conv.Valid() {
			continue
		}
		if authzID := conv.AuthzID(); authzID != "" && authzID != conv.Username() {
			return "", "", fmt.Errorf("%.64q may not act as %.64q", conv.Username(), authzID)
		}
		if keys.OnVerified != nil {
			keys.OnVerified()
		}
		return conv.Username(), signature, nil
	}
	return "", "", errSCRAMProof
}

// scram returns the client side of a SCRAM exchange.
func (k *Credentials) scram(mechanism amqp.Symbol) (saslStep, error) {
	client, err := scramHash(mechanism).NewClient(k.User, k.Password, "")
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrAuthentication, err)
	}
	conv := client.NewConversation()
	return func(challenge []byte) ([]byte, error) {
		if conv.Done() && len(challenge) == 0 {
			// The server sent its signature as a last challenge rather than in the sasl-outcome, so nothing is left to verify.
			return nil, nil
		}
		response, err := conv.Step(string(challenge))
		if err != nil {
			return nil, fmt.Errorf("%w: %w", ErrAuthentication, err)
		}
		return []byte(response), nil
	}, nil
}
