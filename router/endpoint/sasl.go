package endpoint

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// Supported SASL mechanisms, in the order in which a server offers them.
const (
	mechExternal  amqp.Symbol = "EXTERNAL"      // RFC 4422, appendix A
	mechSCRAM512  amqp.Symbol = "SCRAM-SHA-512" // RFC 5802, RFC 7677
	mechSCRAM256  amqp.Symbol = "SCRAM-SHA-256"
	mechPlain     amqp.Symbol = "PLAIN" // RFC 4616
	mechAnonymous amqp.Symbol = "ANONYMOUS"
)

// maxSASLFrameSize exceeds the 512 bytes that section 5.3.1 allows, because a token that is sent as a password can be up to 16
// KiB.
const maxSASLFrameSize = 17 << 10

// saslServer runs the server side of the SASL exchange (5.3.2), after the peer's SASL header.
func (c *Conn) saslServer(ctx context.Context) error {
	mechanisms := c.mechanisms()
	b := amqp.HeaderSASL.Append(nil)
	b = amqp.AppendSASLFrame(b, &amqp.SASLMechanisms{Mechanisms: mechanisms})
	if err := c.writeHandshake(b); err != nil {
		return err
	}
	body, err := c.readCredentials()
	if err != nil {
		return err
	}
	init, ok := body.(*amqp.SASLInit)
	if !ok {
		return fmt.Errorf("%w: SASL exchange starts with unexpected frame %T", ErrHandshake, body)
	}
	outcome := amqp.SASLOutcome{Code: amqp.SASLOK}
	outcome.AdditionalData, err = c.checkInit(init, mechanisms)
	if errors.Is(err, ErrTemporary) {
		// Report a temporary failure by closing the connection without a sasl-outcome. The client libraries Proton and rhea stop
		// retrying after any failed outcome, even one with the code sys-temp, but reconnect if the connection ends.
		return err
	}
	// Restart the handshake timeout, because checkInit may have waited behind other logins, which is not the client's fault.
	c.startHandshakeTimeout(ctx)
	if err != nil {
		outcome = amqp.SASLOutcome{Code: saslCode(err)}
	}
	if writeErr := c.writeHandshake(amqp.AppendSASLFrame(nil, &outcome)); writeErr != nil && err == nil {
		err = writeErr
	}
	return err
}

var errSASLFraming = errors.New("the SASL frame is malformed or too large (a token may have 16 KiB)")

// readCredentials reads a client's SASL frame. A malformed or oversized frame counts as a failed login, so that the failure is
// logged.
func (c *Conn) readCredentials() (amqp.SASLBody, error) {
	body, err := c.rd.readSASLFrame()
	if errors.Is(err, errSASLFraming) {
		return nil, c.finishAuth("", "", err)
	}
	return body, err
}

// saslCode maps an authentication error to its sasl-code (5.3.3.6).
func saslCode(err error) amqp.SASLCode {
	if errors.Is(err, ErrAuthentication) {
		return amqp.SASLAuth
	}
	return amqp.SASLSys
}

func (c *Conn) mechanisms() (list []amqp.Symbol) {
	auth, state := c.cfg.Authenticate, c.tlsState()
	if c.certificateLogsIn() {
		list = append(list, mechExternal)
	}
	if auth.SCRAM != nil {
		list = append(list, mechSCRAM512, mechSCRAM256)
	}
	if auth.Check != nil && (state != nil || !auth.PlainNeedsTLS) {
		list = append(list, mechPlain)
	}
	// ANONYMOUS is last in the list, because some clients pick the first mechanism that they support, and would log in
	// anonymously although they have a password.
	if c.acceptsAnonymous() || len(list) == 0 {
		list = append(list, mechAnonymous) // the list must not be empty (5.3.3.1)
	}
	return list
}

// verifiedChains returns the chains of the client's TLS certificate, or nil if the client has presented no certificate.
func (c *Conn) verifiedChains() [][]*x509.Certificate {
	if state := c.tlsState(); state != nil {
		return state.VerifiedChains
	}
	return nil
}

// certificateLogsIn reports whether the client has presented a certificate that can serve as the only credential.
func (c *Conn) certificateLogsIn() bool {
	return c.cfg.Authenticate.External != nil && len(c.verifiedChains()) > 0
}

func (c *Conn) acceptsAnonymous() bool { return c.cfg.Authenticate.Anonymous || c.certificateLogsIn() }

// staysAnonymous reports whether a client that has a certificate and chooses ANONYMOUS is logged in anonymously, rather than by
// the certificate. That requires that the server admits anonymous clients, and that the certificate maps to no known identity.
func (c *Conn) staysAnonymous() bool {
	auth := c.cfg.Authenticate
	return auth.Anonymous && auth.IsKnown != nil && !auth.IsKnown(c.verifiedChains())
}

// checkInit authenticates the client with the mechanism that the client chose. It returns the additional data for the
// sasl-outcome.
func (c *Conn) checkInit(init *amqp.SASLInit, offered []amqp.Symbol) ([]byte, error) {
	if !slices.Contains(offered, init.Mechanism) || (init.Mechanism == mechAnonymous && !c.acceptsAnonymous()) {
		return nil, c.finishAuth("", "", fmt.Errorf("mechanism %.32q is not offered", string(init.Mechanism)))
	}
	switch init.Mechanism {
	case mechExternal:
		return nil, c.checkCertificate(mechExternal, init.InitialResponse)
	case mechSCRAM256, mechSCRAM512:
		return c.checkSCRAM(init)
	case mechPlain:
		return nil, c.checkPlain(init)
	}
	if c.certificateLogsIn() && !c.staysAnonymous() {
		// The client chose ANONYMOUS, but is logged in by its certificate. Pass no authzid (the identity that the client asks to
		// act as), because the response of ANONYMOUS is only trace information (RFC 4505).
		return nil, c.checkCertificate(mechAnonymous, nil)
	}
	return nil, c.checkUser(string(mechAnonymous), "", "")
}

// firstResponse returns the client's initial response, sending an empty challenge if sasl-init had none.
func (c *Conn) firstResponse(init *amqp.SASLInit) ([]byte, error) {
	if init.InitialResponse != nil {
		return init.InitialResponse, nil
	}
	return c.challenge([]byte{})
}

func (c *Conn) challenge(b []byte) ([]byte, error) {
	if err := c.writeHandshake(amqp.AppendSASLFrame(nil, &amqp.SASLChallenge{Challenge: b})); err != nil {
		return nil, err
	}
	body, err := c.readCredentials()
	if err != nil {
		return nil, err
	}
	r, ok := body.(*amqp.SASLResponse)
	if !ok {
		return nil, fmt.Errorf("%w: expected sasl-response, got %T", ErrAuthentication, body)
	}
	return r.Response, nil
}

// checkPlain verifies a PLAIN response: authzid NUL authcid NUL passwd. The authcid is the user name, and the authzid must be
// empty or the same name.
func (c *Conn) checkPlain(init *amqp.SASLInit) error {
	response, err := c.firstResponse(init)
	if err != nil {
		return err
	}
	parts := bytes.SplitN(response, []byte{0}, 4) // a fourth part means a malformed response
	if len(parts) != 3 || (len(parts[0]) > 0 && !bytes.Equal(parts[0], parts[1])) {
		return c.finishAuth(mechPlain, "", errors.New("malformed PLAIN response"))
	}
	user, password := string(parts[1]), string(parts[2])
	if check := c.cfg.Authenticate.CheckCleartext; check != nil && c.tlsState() == nil {
		if err := check(password); err != nil {
			return c.finishAuth(mechPlain, "", err)
		}
	}
	return c.checkUser(string(mechPlain), user, password)
}

// checkCertificate derives the identity from the client certificate. A non-empty authzid must equal that identity.
func (c *Conn) checkCertificate(mechanism amqp.Symbol, authzid []byte) error {
	identity, err := c.cfg.Authenticate.External(c.verifiedChains())
	if err == nil && len(authzid) > 0 && string(authzid) != identity {
		err = fmt.Errorf("certificate identity %q may not act as %.64q", identity, authzid)
	}
	return c.finishAuth(mechanism, identity, err)
}

func (c *Conn) checkUser(mechanism, user, password string) error {
	check := c.cfg.Authenticate.Check
	if check == nil {
		return c.finishAuth(amqp.Symbol(mechanism), "", nil)
	}
	identity, err := check(mechanism, user, password)
	return c.finishAuth(amqp.Symbol(mechanism), identity, err)
}

// finishAuth ends a login attempt whose result is err. It records the mechanism and, on success, the identity. The application's
// hook Authentication.Finish may replace the result. A failure is wrapped in ErrAuthentication.
func (c *Conn) finishAuth(mechanism amqp.Symbol, identity string, err error) error {
	c.login.mechanism = string(mechanism)
	if chains := c.verifiedChains(); len(chains) > 0 && c.cfg.Authenticate.OnCertificate != nil {
		c.cfg.Authenticate.OnCertificate(chains)
	}
	if finish := c.cfg.Authenticate.Finish; finish != nil {
		err = finish(err)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrAuthentication, err)
	}
	c.login.identity = identity
	return nil
}

// saslClient runs the client side of the SASL exchange, after the SASL headers.
func (c *Conn) saslClient() error {
	body, err := c.rd.readSASLFrame()
	if err != nil {
		return err
	}
	offer, ok := body.(*amqp.SASLMechanisms)
	if !ok {
		return fmt.Errorf("%w: SASL exchange starts with unexpected frame %T", ErrHandshake, body)
	}
	step, mechanism, err := c.cfg.SASL.choose(offer.Mechanisms)
	if err != nil {
		return err
	}
	c.login.mechanism = string(mechanism)
	response, err := step(nil)
	if err != nil {
		return err
	}
	if err := c.writeHandshake(amqp.AppendSASLFrame(nil,
		&amqp.SASLInit{Mechanism: mechanism, InitialResponse: response, Hostname: c.cfg.Hostname})); err != nil {
		return err
	}
	for {
		body, err = c.rd.readSASLFrame()
		if errors.Is(err, io.EOF) {
			return fmt.Errorf("%w: %w", ErrTemporary, err) // saslServer reports a temporary failure by closing the connection.
		}
		if err != nil {
			return err
		}
		switch x := body.(type) {
		case *amqp.SASLChallenge:
			if response, err = step(x.Challenge); err != nil {
				return err
			}
			if err := c.writeHandshake(amqp.AppendSASLFrame(nil, &amqp.SASLResponse{Response: response})); err != nil {
				return err
			}
		case *amqp.SASLOutcome:
			return finishSASL(x, step)
		default:
			return fmt.Errorf("%w: expected sasl-outcome, got %T", ErrHandshake, body)
		}
	}
}

// saslStep is the client side of a mechanism. It is called with nil for the initial response, then with each challenge,
// and finally with the additional data of a successful outcome.
type saslStep func(challenge []byte) (response []byte, err error)

func finishSASL(o *amqp.SASLOutcome, step saslStep) error {
	switch o.Code {
	case amqp.SASLOK:
		_, err := step(o.AdditionalData)
		return err
	case amqp.SASLSysTemp:
		return fmt.Errorf("%w: %w", ErrAuthentication, ErrTemporary)
	}
	return fmt.Errorf("%w: SASL code %d", ErrAuthentication, o.Code)
}

// choose selects the strongest supported mechanism that the server offers.
func (k *Credentials) choose(offered []amqp.Symbol) (saslStep, amqp.Symbol, error) {
	if k.IsToken {
		return k.plain(offered)
	}
	if k.User == "" && k.External && slices.Contains(offered, mechExternal) {
		return singleStep([]byte{}), mechExternal, nil
	}
	if k.User == "" {
		return singleStep([]byte{}), mechAnonymous, requireMechanism(offered, mechAnonymous)
	}
	for _, m := range []amqp.Symbol{mechSCRAM512, mechSCRAM256} {
		if slices.Contains(offered, m) {
			step, err := k.scram(m)
			return step, m, err
		}
	}
	if k.NoPlain {
		return nil, "", requireMechanism(offered, mechSCRAM256)
	}
	return k.plain(offered)
}

func (k *Credentials) plain(offered []amqp.Symbol) (saslStep, amqp.Symbol, error) {
	return singleStep(slices.Concat([]byte{0}, []byte(k.User), []byte{0}, []byte(k.Password))),
		mechPlain, requireMechanism(offered, mechPlain)
}

func requireMechanism(offered []amqp.Symbol, m amqp.Symbol) error {
	if slices.Contains(offered, m) {
		return nil
	}
	return fmt.Errorf("%w: %w %s", ErrAuthentication, ErrNoMechanism, m)
}

// singleStep returns a saslStep that sends one response and accepts no challenge.
func singleStep(response []byte) saslStep {
	return func(challenge []byte) ([]byte, error) {
		if len(challenge) > 0 {
			return nil, fmt.Errorf("%w: unexpected SASL challenge", ErrAuthentication)
		}
		return response, nil
	}
}

func (rd *reader) readSASLFrame() (amqp.SASLBody, error) {
	for {
		f, rest, ok, err := amqp.NextFrame(rd.chunk.b[rd.r:rd.w], maxSASLFrameSize)
		if err != nil {
			return nil, fmt.Errorf("%w: %w: %w", ErrHandshake, errSASLFraming, err)
		}
		if !ok {
			if err := rd.fillHandshake(); err != nil {
				return nil, err
			}
			continue
		}
		if f.Type != amqp.FrameSASL {
			return nil, fmt.Errorf("%w: frame of type %d during the SASL exchange", ErrHandshake, f.Type)
		}
		body, err := amqp.DecodeSASL(f.Body) // an empty frame is also an error (5.3.1)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", ErrHandshake, err)
		}
		rd.r = rd.w - len(rest)
		return body, nil
	}
}
