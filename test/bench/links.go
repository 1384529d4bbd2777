package main

import (
	"fmt"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// multiLink is a client with many links on one connection. It sends on those without a source.
type multiLink struct {
	*client
	count    int
	credit   uint32
	link     func(i int) amqp.Attach
	attached int
	done     chan error
}

// attachMany connects and attaches count links. The client is nil if the dial fails.
func attachMany(node string, count int, credit uint32, link func(i int) amqp.Attach) (*multiLink, error) {
	nc, err := net.DialTimeout("tcp", node, 5*time.Second)
	if err != nil {
		return nil, err
	}
	m := &multiLink{client: &client{}, count: count, credit: credit, link: link, done: make(chan error, 1)}
	run(nc, m.client, endpoint.Config{ContainerID: fmt.Sprintf("bench-%p", m), SessionWindow: 1 << 16, HandleMax: uint32(count), MaxLinks: count, MaxAttachBytes: 64 << 20}, m)
	select {
	case err := <-m.done:
		return m, err
	case <-time.After(time.Minute):
		return m, fmt.Errorf("not all of %d links were attached within a minute", count)
	}
}

func (m *multiLink) Opened(c *endpoint.Conn, _ *amqp.Open) {
	s, err := c.Begin()
	for i := 0; i < m.count && err == nil; i++ {
		if a := m.link(i); a.Source == nil {
			_, err = s.NewSender(a, nil)
		} else {
			_, err = s.NewReceiver(a, m.credit, nil)
		}
	}
	if err != nil {
		m.done <- err
	}
}

func (m *multiLink) Attached(endpoint.Link) {
	if m.attached++; m.attached == m.count {
		m.done <- nil
	}
}

func (m *multiLink) Detached(l endpoint.Link, d endpoint.Detached) {
	m.client.Detached(l, d)
	select {
	case m.done <- m.failure():
	default:
	}
}
