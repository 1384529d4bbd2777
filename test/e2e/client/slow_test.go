//go:build e2e

package client

import (
	"errors"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/client"
)

func TestG16LateAckCounts(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "late", Durable: "late", Limits: client.Limits{AckTimeout: time.Second}})
	f.publish(c, "late", 1, 2)
	first := f.receive(consumer, "1")
	second := f.receive(consumer, "2")
	again := f.receive(consumer, "1") // the timeout has taken both back
	check(t, first.Ack())
	check(t, second.Ack())
	check(t, again.Release())
	f.publish(c, "late", 3, 3)
	f.receive(consumer, "3")
}

func TestG16ExtendKeepsADelivery(t *testing.T) {
	f := begin(t)
	c := f.connect()
	consumer := f.subscribe(c, client.Subscription{Address: "long", Durable: "long", Limits: client.Limits{AckTimeout: time.Second}})
	f.publish(c, "long", 1, 2)
	check(t, f.receive(consumer, "1").Ack())
	d := f.receive(consumer, "2")
	for range 30 {
		check(t, d.Extend())
		time.Sleep(50 * time.Millisecond) // the job outlasts the timeout
	}
	check(t, d.Ack())
	if err := d.Extend(); !errors.Is(err, client.ErrSettled) {
		t.Errorf("Extend after Ack: got %v", err)
	}
	f.publish(c, "long", 3, 3)
	f.receive(consumer, "3")
}
