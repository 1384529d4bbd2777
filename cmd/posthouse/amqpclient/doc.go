// Package amqpclient holds the helpers on top of go-amqp that the CLI, the demo and the tests share: a publisher with a
// window of unsettled messages, and a durable subscriber that can disconnect without unsubscribing.
//
// It is an ordinary AMQP 1.0 client and uses no private protocol.
package amqpclient
