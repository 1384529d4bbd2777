package endpoint

import (
	"net"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// Login runs the client side of the SASL layer (5.3) on nc, for a caller that speaks AMQP with another library. It returns the
// connection on which to send the AMQP protocol header. hostname is sent in the sasl-init frame.
//
// Login neither sets a deadline nor closes nc. The errors wrap [ErrHandshake] or [ErrAuthentication].
func Login(nc net.Conn, hostname string, k Credentials) (net.Conn, error) {
	c := Client(nc, Config{Hostname: hostname, SASL: &k}, nil)
	c.rd.begin()
	defer c.rd.end()
	if err := c.exchangeHeader(amqp.HeaderSASL); err != nil {
		return nil, err
	}
	if err := c.saslClient(); err != nil {
		return nil, err
	}
	// Hand on the bytes that were read beyond the SASL exchange, because the server may already have sent its AMQP header.
	return WithPrefix(nc, slices.Clone(c.rd.chunk.b[c.rd.r:c.rd.w])), nil
}
