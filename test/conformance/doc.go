// Package conformance tests a server against the AMQP 1.0 specification by exchanging raw frames, both valid and
// invalid. Each test is named after the section that it covers. The server can be Posthouse or any other
// implementation:
//
//	go test -tags e2e ./test/conformance    # starts a Posthouse node
//	go test -tags e2e ./test/conformance -target host:port -address /queue/conformance -user guest -password guest
//
// With -target, addresses start with the -address prefix, and tests of features that the target lacks are skipped.
// Where the specification leaves the error condition or its scope open, a foreign target may choose any. With -ours,
// the target is a Posthouse node configured as in main_test.go, and nothing is skipped.
//
// # Harness
//
// A peer is a socket on which a test sends and expects frames. The session and link types track protocol state and
// validate every incoming frame: sizes, delivery-ids, credit and the fields of a first transfer. Tests never sleep to
// prove silence. Instead, session.sync makes a round trip, which flushes all responses to earlier frames.
//
// Ordinary performatives are encoded by package amqp, and unusual ones by hand (encode_test.go), so that a codec bug
// cannot cancel itself out. Incoming frames are decoded by package amqp, which is stricter than some servers.
//
// A deviation is a check that Posthouse deliberately fails; see "Interpretations and deviations" in package endpoint.
// The test asserts that it fails in the expected way.
//
// # Not covered
//
// Three rules cannot be observed from outside. Session window enforcement is invisible because the server renews the
// window as it reads. A duplicate delivery-tag need not have any effect. The behavior after a closing detach crosses a
// non-closing one (2.6.6) cannot be provoked.
//
// # RabbitMQ
//
// The suite was cross-checked against RabbitMQ 3.10.8 (Debian 12) with the rabbitmq_amqp1_0 plugin. That corrected
// several tests: a server need not close the socket first, may send unsolicited flows, may validate user-id, and may
// require both termini of a node to agree on durability. About half of the tests still fail there, apparently because
// of RabbitMQ:
//
//   - 2.3: A malformed frame header or an unknown frame type ends the stream without a close. The extended header is
//     skipped only in empty frames. Frames above its max-frame-size are accepted.
//   - 2.4, 2.5: It sends data after its close. It accepts a second begin on a channel, an unknown remote-channel,
//     channels above channel-max, frames without a session and handles above its handle-max. It loses a begin that
//     closely follows an end, and ignores the client's channel-max and handle-max.
//   - 2.5.6, 2.7.4: A flow without next-incoming-id opens the window too far. Echo is ignored for sessions and by
//     receivers.
//   - 2.6.3, 2.6.6, 2.8.17: It refuses links by ending the session, responds to a closing detach with a non-closing
//     one, and uses other conditions than unattached-handle.
//   - 2.6.7, 2.7.3, 2.7.5: Drain crashes its classic queues. It ignores a receiver's max-message-size, delivers aborted
//     deliveries, misses a settled flag on a later frame, ends the session on an empty continuation frame, and does not
//     detect contradictory or missing fields.
//   - 1.2: It does not read a one-octet boolean (0x56), and accepts and echoes values of the wrong type.
//   - 3.2: It re-encodes the bare message, which inserts properties, changes encodings and loses many types. Some
//     message annotations end the session.
//   - 3.4, 3.5.3: It supports neither modified nor settling without an outcome, and reports unknown filters as applied.
//   - 5.3: It accepts SASL frames of any size, ignores or drops an invalid exchange without an outcome, and does not
//     respond to an unsupported header after the outcome.
//
// Features that RabbitMQ reports as not implemented (rcv-settle-mode second, link recovery, dynamic nodes) are skipped.
package conformance
