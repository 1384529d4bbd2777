package endpoint

import (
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

// DeriveSCRAMKeys makes what is to be kept of a password for a mechanism, "SCRAM-SHA-256" or "SCRAM-SHA-512". It takes as long as
// so many iterations of its hash (RFC 7677 asks for 4096 at least). The error says what is wrong with user or password.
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

// checkSCRAM is the accepting side of a SCRAM mechanism. What it returns is the proof that we know the password, too.
func (c *Conn) checkSCRAM(init *amqp.SASLInit) ([]byte, error) {
	var lookup error // told as it is: the library has an error of its own for it
	server, err := scramHash(init.Mechanism).NewServer(func(user string) (scram.StoredCredentials, error) {
		k, err := c.cfg.Authenticate.SCRAM(string(init.Mechanism), user)
		lookup = err
		return scram.StoredCredentials{KeyFactors: scram.KeyFactors{Salt: string(k.Salt), Iters: k.Iterations}, StoredKey: k.StoredKey, ServerKey: k.ServerKey}, err
	})
	if err != nil {
		return nil, err
	}
	response, err := c.firstResponse(init)
	if err != nil {
		return nil, err
	}
	talk := server.NewConversation()
	first, err := talk.Step(string(response))
	if err != nil {
		return nil, c.letIn(init.Mechanism, "", errors.Join(lookup, err))
	}
	if response, err = c.challenge([]byte(first)); err != nil {
		return nil, err
	}
	last, err := talk.Step(string(response))
	switch as := talk.AuthzID(); {
	case err != nil:
	case !talk.Valid():
		err = errors.New("the proof is wrong")
	case as != "" && as != talk.Username():
		err = fmt.Errorf("%.64q may not act for %.64q", talk.Username(), as)
	}
	return []byte(last), c.letIn(init.Mechanism, talk.Username(), err)
}

// scram is the dialling side.
func (k *Credentials) scram(mechanism amqp.Symbol) (saslTalk, error) {
	client, err := scramHash(mechanism).NewClient(k.User, k.Password, "")
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrAuthentication, err)
	}
	talk := client.NewConversation()
	return func(challenge []byte) ([]byte, error) {
		if talk.Done() && len(challenge) == 0 {
			return nil, nil // what goes with the outcome came as a challenge before
		}
		response, err := talk.Step(string(challenge))
		if err != nil {
			return nil, fmt.Errorf("%w: %w", ErrAuthentication, err)
		}
		return []byte(response), nil
	}, nil
}
