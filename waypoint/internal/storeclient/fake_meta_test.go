package storeclient

import (
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeMeta simulates meta's state and leader.
type fakeMeta struct {
	w *harness

	mu          sync.Mutex
	service     *rpc.Service
	node        string
	sessions    []*rpc.Session
	hellos      []*pb.Hello
	lease       uint32 // milliseconds; 0 grants none
	mute        bool   // ignore renewals
	epoch       uint64
	durable     map[string]bool
	policy      model.Policy
	sent        map[*rpc.Session]uint64 // the last epoch sent in each session
	ackedEpochs []uint64                // from every renewal
	subs        map[string]*fakeSub
	removed     []*pb.RemoveRequest
	left        []*pb.ReportDetachRequest
	reports     []*pb.ReportLossRequest
	loss        rpc.PartitionLoss // of every subscription
	ackedLoss   []*pb.AckLossRequest
	opened      []*pb.OpenRequest
	openErr     error
	deleteErr   error
	holdOpens   bool // do not answer opens
	onRenew     func(*pb.RenewLease)
	max         int // addresses per LeaseUpdate; 0 is unbounded

	queues        map[string]uint64 // subscription ID by queue address
	queueRequests []string
	queueErr      error
	answerQueues  bool
}

type fakeSub struct {
	id, gen uint64
	req     *pb.OpenRequest
}

// lead makes a node meta's leader.
func (m *fakeMeta) lead(node string, term uint64) {
	m.depose()
	h := m.w.hub(node)
	h.Handle(rpc.MetaGroup, m.handle)
	v := h.Serve(rpc.MetaGroup, term, &metaServer{m, term})
	m.mu.Lock()
	m.service, m.node = v, node
	m.mu.Unlock()
}

func (m *fakeMeta) depose() {
	m.mu.Lock()
	v, node := m.service, m.node
	m.service = nil
	m.mu.Unlock()
	if v != nil {
		m.w.hub(node).Handle(rpc.MetaGroup, nil)
		v.Stop()
	}
}

type metaServer struct {
	m    *fakeMeta
	term uint64
}

func (v *metaServer) Opened(s *rpc.Session, h *pb.Hello) {
	v.m.mu.Lock()
	v.m.hellos = append(v.m.hellos, h)
	v.m.sessions = append(v.m.sessions, s)
	v.m.mu.Unlock()
	s.Send(&pb.Welcome{Term: v.term})
	s.Flush()
}

func (v *metaServer) Received(s *rpc.Session, list []rpc.Message) {
	m := v.m
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, msg := range list {
		r := msg.(*pb.RenewLease)
		m.ackedEpochs = append(m.ackedEpochs, r.AckedEpoch)
		if m.onRenew != nil {
			m.onRenew(r)
		}
		if m.mute {
			continue
		}
		l := &pb.LeaseUpdate{Id: r.Id, Epoch: m.epoch}
		if r.AckedEpoch == m.epoch {
			l.DurationMs = m.lease
		}
		if _, known := m.sent[s]; !known {
			m.fillSnapshot(l)
		} else {
			l.Since = m.sent[s]
		}
		m.sent[s] = m.epoch
		s.Send(l)
		s.Flush()
	}
}

func (v *metaServer) Closed(s *rpc.Session, err error) {
	v.m.mu.Lock()
	defer v.m.mu.Unlock()
	v.m.sessions = slices.DeleteFunc(v.m.sessions, func(o *rpc.Session) bool { return o == s })
	delete(v.m.sent, s)
}

func (m *fakeMeta) fillSnapshot(l *pb.LeaseUpdate) {
	l.Full = true
	for a := range m.durable {
		if m.queues[a] == 0 {
			l.Add = append(l.Add, a)
		}
	}
	for a := range m.queues {
		l.Queues = append(l.Queues, a)
	}
	l.Policy = m.policy.Encode()
	l.Slots = make([]uint32, rpc.Slots)
	for i := range l.Slots {
		l.Slots[i] = 1
	}
}

// setDurable adds and removes durable addresses, and pushes the update to all sessions.
func (m *fakeMeta) setDurable(add, del []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, a := range add {
		m.durable[a] = true
	}
	for _, a := range del {
		delete(m.durable, a)
		delete(m.queues, a)
	}
	m.push(&pb.LeaseUpdate{Add: add, Remove: del})
}

// push sends an update to all sessions. The caller holds m.mu.
func (m *fakeMeta) push(change *pb.LeaseUpdate) {
	m.epoch++
	for _, s := range m.sessions {
		if since, ok := m.sent[s]; ok {
			m.sent[s] = m.epoch
			buf := proto.CloneOf(change)
			buf.Epoch, buf.Since = m.epoch, since
			for m.max > 0 && len(buf.Add) > m.max {
				part := proto.CloneOf(buf)
				part.Add, part.Remove, part.More = buf.Add[:m.max], nil, true
				s.Send(part)
				buf.Add = buf.Add[m.max:]
			}
			s.Send(buf)
			s.Flush()
		}
	}
}

func (m *fakeMeta) ackedEpoch() uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.ackedEpochs) == 0 {
		return 0
	}
	return m.ackedEpochs[len(m.ackedEpochs)-1]
}

func (m *fakeMeta) set(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

func (m *fakeMeta) handle(_ string, req proto.Message, reply func(proto.Message, error)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	answer := func(resp proto.Message) { reply(resp, nil) }
	switch r := req.(type) {
	case *pb.OpenRequest:
		m.opened = append(m.opened, r)
		if m.holdOpens {
			return
		}
		if m.openErr != nil {
			reply(nil, m.openErr)
			return
		}
		key := r.Identity.Owner + "|" + r.Identity.ContainerId + "|" + r.Identity.LinkName + "|" + r.Identity.Name
		if m.subs == nil {
			m.subs = map[string]*fakeSub{}
		}
		sub := m.subs[key]
		created := sub == nil
		if created {
			sub = &fakeSub{id: uint64(100 + len(m.subs)), req: r}
			m.subs[key] = sub
			m.w.shard.cursor(sub.id)
		}
		sub.gen++
		limits := model.Limits{MaxMessages: 1000, MaxBytes: 1 << 20, MaxAgeMS: model.Unlimited, MaxInFlight: 100,
			Overflow: model.OverflowDropOldest}
		answer(&pb.OpenResponse{Sub: sub.id, Gen: sub.gen, Name: "name", Address: r.Address, Terminus: r.Terminus,
			Limits: limits.Encode(), Shards: []uint32{1}, Created: created, Loss: m.loss.Proto()})
	case *pb.OpenQueueRequest:
		m.queueRequests = append(m.queueRequests, r.Address)
		switch {
		case m.queueErr != nil:
			reply(nil, m.queueErr)
			return
		case !m.answerQueues:
			return
		case m.queues[r.Address] == 0:
			if m.queues == nil {
				m.queues = map[string]uint64{}
			}
			m.queues[r.Address] = 500 + m.epoch
			m.w.shard.cursor(m.queues[r.Address])
			m.push(&pb.LeaseUpdate{Queues: []string{r.Address}})
		}
		answer(&pb.OpenQueueResponse{Sub: m.queues[r.Address], Name: r.Address, Shard: 1})
	case *pb.LookupRequest:
		sub := m.subs[r.Identity.Owner+"|"+r.Identity.ContainerId+"|"+r.Identity.LinkName+"|"+r.Identity.Name]
		if sub == nil {
			reply(nil, rpc.Errorf("amqp:not-found", "no subscription"))
			return
		}
		answer(&pb.LookupResponse{Sub: sub.id, Name: "name", Address: sub.req.Address, Terminus: sub.req.Terminus, Loss: m.loss.Proto()})
	case *pb.RemoveRequest:
		m.removed = append(m.removed, r)
		reply(nil, m.deleteErr)
	case *pb.ReportDetachRequest:
		m.left = append(m.left, r)
		reply(nil, nil)
	case *pb.ReportLossRequest:
		m.reports = append(m.reports, r)
		reply(nil, nil)
	case *pb.AckLossRequest:
		m.ackedLoss = append(m.ackedLoss, r)
		reply(nil, nil)
	default:
		reply(nil, rpc.Unsupported(req))
	}
}
