// Package plainamqp is a thin layer on go-amqp for tests: a publisher with a window of unsettled messages, and a subscriber.
//
// Unlike waypoint/client, it never reconnects or resends, so a test sees each outcome and the end of each link.
package plainamqp
