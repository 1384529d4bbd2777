package endpoint

import (
	"cmp"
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

// DeriveSCRAMKeys computes the keys to store for a password. mechanism is "SCRAM-SHA-256" or "SCRAM-SHA-512". The
// running time is proportional to iterations, for which RFC 7677 recommends at least 4096. It returns an error if user
// or password is not valid under SASLprep.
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

// checkSCRAM runs the server side of a SCRAM exchange. It returns the server signature for the sasl-outcome.
func (c *Conn) checkSCRAM(init *amqp.SASLInit) ([]byte, error) {
	var lookupErr error // saved because the library replaces it with its own error
	server, err := scramHash(init.Mechanism).NewServer(func(user string) (scram.StoredCredentials, error) {
		k, err := c.cfg.Authenticate.SCRAM(string(init.Mechanism), user)
		lookupErr = err
		return scram.StoredCredentials{KeyFactors: scram.KeyFactors{Salt: string(k.Salt), Iters: k.Iterations},
			StoredKey: k.StoredKey, ServerKey: k.ServerKey}, err
	})
	if err != nil {
		return nil, err
	}
	response, err := c.firstResponse(init)
	if err != nil {
		return nil, err
	}
	conv := server.NewConversation()
	first, err := conv.Step(string(response))
	if err != nil {
		return nil, c.finishAuth(init.Mechanism, "", cmp.Or(lookupErr, err))
	}
	if response, err = c.challenge([]byte(first)); err != nil {
		return nil, err
	}
	last, err := conv.Step(string(response))
	switch authzID := conv.AuthzID(); {
	case err != nil, !conv.Valid():
		err = errors.New("unknown user or wrong password")
	case authzID != "" && authzID != conv.Username():
		err = fmt.Errorf("%.64q may not act as %.64q", conv.Username(), authzID)
	}
	return []byte(last), c.finishAuth(init.Mechanism, conv.Username(), err)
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
			return nil, nil // the server signature already arrived as a challenge
		}
		response, err := conv.Step(string(challenge))
		if err != nil {
			return nil, fmt.Errorf("%w: %w", ErrAuthentication, err)
		}
		return []byte(response), nil
	}, nil
}
