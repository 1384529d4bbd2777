package publisher

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// maxInlinePosting bounds the total payload that one transaction passes to the store inline, that is, in the commit itself. Of a
// large message (over delivery.MaxInline), only the head counts, because the tail, which is the rest of the message, is uploaded
// separately.
const maxInlinePosting = 8 << 20

// connectionShare limits a connection to a quarter of the memory for transactions (buffer.PostingDivisor), so that one connection
// cannot make the transactions of other connections fail.
const connectionShare = 4

// MaxPostingBytes returns the bound in bytes on the messages of one transaction, and of all open transactions of one connection.
// With 384 MiB of message memory, transactions may use 128 MiB in total, and the bound is 32 MiB.
func (mgr *Manager) MaxPostingBytes() int64 {
	return max(mgr.cfg.Budget.Limit()/buffer.PostingDivisor/connectionShare, maxInlinePosting)
}

// PostingAccount is the memory that the open transactions (see Posting) of one connection use. The zero value is ready to use.
type PostingAccount struct{ charged atomic.Int64 }

// Posting holds the messages that a client has published in one transaction, until the transaction ends. AMQP 4.4.1 calls such
// publishing "posting".
//
// An arriving message is checked like any other publish. The publisher then gets a presumptive outcome, which applies only if the
// commit succeeds, and the credit is returned. Only at the commit is the store asked to admit each message, that is, to decide
// whether the message is stored, is only forwarded to the attached subscribers (direct), must wait, or is rejected. The decision
// comes that late because a subscription that is created in the meantime must get the messages (G2). Until the commit it is
// unknown whether a message will be stored at all, so even a large message stays in memory, and is uploaded by the commit.
//
// The connection's reader goroutine owns a Posting, and then passes ownership to the goroutine that commits. A commit calls
// Admit, passes the resulting publishes to the store, and then calls Distribute.
type Posting struct {
	manager  *Manager
	memory   *buffer.UserMemory
	account  *PostingAccount
	id       []byte
	messages []posted
	// addresses holds the Posting's own references to the entries in the address table, because a link may close, and release its
	// entry, before the commit.
	addresses   map[*table.Address]struct{}
	bytes       int64 // total size of the payloads
	inlineBytes int64 // the bytes that count toward maxInlinePosting
	commitBytes int64 // estimates the memory that the store needs to commit the messages
	charged     int64 // added to memory.Posted and to account
	err         *amqp.Error
	commit      commitAdmission
}

type posted struct {
	*message

	// Set only for a large message: a copy of its head, and the offset at which the tail begins (content.Message.SplitForStore).
	head       []byte
	tailOffset int
}

// NewPosting returns an empty posting for the transaction with the given id.
func (mgr *Manager) NewPosting(id []byte, client *endpoint.Conn, account *PostingAccount) *Posting {
	return &Posting{manager: mgr, memory: mgr.cfg.Memory.Of(client.Budget()), account: account, id: id}
}

// Err returns why the transaction cannot commit, or nil.
func (t *Posting) Err() *amqp.Error { return t.err }

// Fail discards the messages. Later messages are rejected with the first error that was passed to Fail.
func (t *Posting) Fail(err *amqp.Error) {
	t.err = cmp.Or(t.err, err)
	t.Discard()
}

// Discard frees the messages without delivering them.
func (t *Posting) Discard() {
	for _, m := range t.messages {
		m.Release()
	}
	t.reset()
}

func (t *Posting) reset() {
	for _, m := range t.messages {
		m.route.p.retained.Add(-1)
	}
	for a := range t.addresses {
		t.manager.cfg.Table.Release(a)
	}
	t.charge(-t.charged)
	if reserved := t.commit.reserved; reserved > 0 {
		t.commit.reserved = 0
		t.memory.ReleaseCommit(reserved)
		t.manager.AdmissionChanged()
	}
	t.messages = nil
	t.addresses = nil
	t.bytes = 0
	t.inlineBytes = 0
	t.commitBytes = 0
}

func (t *Posting) charge(n int64) {
	t.charged += n
	t.account.charged.Add(n)
	t.memory.Posted.Add(n)
}

// check returns an error if the transaction cannot take a message that has just begun to arrive. An error fails the whole
// transaction, and discards the earlier messages.
func (t *Posting) check(m *message) *amqp.Error {
	size := m.receivedSize()
	total := t.manager.cfg.Budget.Limit() / buffer.PostingDivisor
	share := t.manager.MaxPostingBytes()
	switch used := t.account.charged.Load(); {
	case t.err != nil:
		// The transaction has failed already, and the message gets the first error.
	case size > share:
		t.Fail(amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
			"a message in a transaction may have at most %d MiB; send it outside of transactions, or raise the node's memory", share>>20))
	case t.bytes+size > share:
		t.Fail(amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"the messages of a transaction may have at most %d MiB; commit more often, or raise the node's memory", share>>20))
	case m.IsStream():
		// A message in a transaction must be held whole. The connection normally reads such a message to its end
		// (endpoint.Config.TransactionReadAhead), so getting an unfinished stream here means that memory is short.
		t.Fail(errPostingMemory("the node is short of memory for a message of over %d bytes in a transaction; try again later", size))
	case used > t.charged && used+size > share:
		// The connection has other open transactions (used > t.charged), and together they would exceed its share. A lone
		// transaction is exempt, because used includes overhead for each message, so the transaction could fail here although its
		// payloads are within the share.
		t.Fail(errPostingMemory("the open transactions of this connection use its %d bytes of memory; commit or roll back some first", share))
	case !t.memory.Posted.Fits(size):
		t.Fail(errPostingMemory("open transactions use the %d bytes that the node has for them; try again later, or raise its memory", total))
	}
	return t.err
}

var (
	errPostedHeadTooLarge = amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
		"the header, annotations and properties exceed %d bytes, the limit for messages in a transaction", delivery.MaxInline)
	errPostingTooLarge = amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
		"the messages of a transaction may have at most 8 MiB, not counting the bodies of those over 1 MiB; commit more often")
)

func errPostingMemory(format string, limit int64) *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondResourceLimitExceeded, format, limit)
	err.Info = errNoMemory.Info
	return err
}

// add takes ownership of a message that has passed Posting.check, and sends the publisher the presumptive outcome accepted. From
// then on the message is treated as presettled, so that the publisher gets no second outcome. add rejects the message instead if
// its head is too large, or if the transaction would exceed maxInlinePosting.
func (t *Posting) add(r *route, m *message, b *endpoint.Batch) {
	entry := posted{message: m}
	size := int64(m.Content.Size())
	inline := size
	if m.IsLarge() {
		entry.head, entry.tailOffset = m.Content.SplitForStore()
		m.Content.Charge(entry.head)
		inline = int64(len(entry.head))
		size = m.receivedSize() + inline
	}
	switch {
	case inline > delivery.MaxInline:
		m.Refuse(delivery.Rejected, errPostedHeadTooLarge, b)
		return
	case t.inlineBytes+inline > maxInlinePosting:
		m.Refuse(delivery.Rejected, errPostingTooLarge, b)
		return
	}
	if _, known := t.addresses[r.address]; !known {
		if t.addresses == nil {
			t.addresses = map[*table.Address]struct{}{}
		}
		t.addresses[t.manager.cfg.Table.Acquire(r.address.Name)] = struct{}{}
	}
	t.messages = append(t.messages, entry)
	t.bytes += m.receivedSize()
	t.inlineBytes += inline
	t.commitBytes += size + int64(len(r.address.Name)) + delivery.BufferedOverhead // the store copies the address for each message
	t.charge(size + delivery.BufferedOverhead + int64(unsafe.Sizeof(*m)))
	r.p.sendOutcome(m, amqp.Accepted{}, delivery.Accepted, r.releaseSlot(), b)
	r.p.retained.Add(1)
	m.RetainBuffered(t.memory.Budget)
	m.Release() // Drop the delivery's initial reference. The reference from RetainBuffered takes its place until Distribute or Discard.
	m.Presettle()
	m.posting = nil
	m.posted = true
	m.OnEnqueue = true
}

// outcome returns the transactional state that reports a message's outcome to the publisher. Any outcome but accepted fails the
// transaction.
func (t *Posting) outcome(state amqp.DeliveryState) amqp.DeliveryState {
	if kind, err := delivery.KindOf(state); kind != delivery.Accepted && t.err == nil {
		t.Fail(cmp.Or(err, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "a message was not accepted; try again later")))
	}
	return amqp.TransactionalState{TxnID: t.id, Outcome: state}
}

// Admit asks the store to admit all messages, and returns the publishes that must be stored. The payloads are valid until
// Distribute or Discard. The caller must pass the publishes to Store.Commit, which closes the tails. Admit blocks while a message
// must wait, but only until the deadline passes or cancel is closed.
func (t *Posting) Admit(deadline time.Time, cancel <-chan struct{}) ([]store.Publish, *amqp.Error) {
	if len(t.messages) == 0 {
		return nil, nil
	}
	c := &t.commit
	c.deadline = deadline
	c.done = make(chan struct{})
	if !t.retry() {
		t.manager.admission.commits.Add(t)
		defer t.manager.admission.commits.Remove(t)
		// Retry at once, because the store may have gained room after t.retry asked and before t was registered.
		t.manager.AdmissionChanged()
	}
	select {
	case <-c.done:
	case <-cancel:
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.ended {
		// The caller has canceled. Setting c.ended keeps a concurrent retry from touching the messages.
		c.ended = true
		c.err = errStoreBusy
	}
	// Admission has ended, so the client no longer controls how long the messages stay in memory. Stop counting them toward the
	// memory limit for open transactions. If they stopped counting before admission, a client could fill the memory with commits
	// that wait.
	t.charge(-t.charged)
	if c.err != nil {
		return nil, c.err
	}
	publishes := make([]store.Publish, len(c.stored))
	for i, m := range c.stored {
		publishes[i] = m.storePublish()
		publishes[i].Cancel = nil // A commit is all or nothing, so a message must not be withdrawn when its link ends.
	}
	return publishes, nil
}

// storePublish returns the request to store an admitted message.
func (m *posted) storePublish() store.Publish {
	if m.head == nil {
		return m.route.storePublish(m.message, m.Content.ForStore())
	}
	publish := m.route.storePublish(m.message, m.head)
	// tailFrom can return nil only for a stream (a message that is still arriving), and Posting.check has refused streams.
	publish.Tail = m.tailFrom(m.tailOffset)
	return publish
}

var errStoreBusy = amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "the store is not accepting messages; try again later")

// commitAdmission is the progress of Posting.Admit.
type commitAdmission struct {
	deadline time.Time
	done     chan struct{} // closed when retry has ended the admission

	mu       sync.Mutex
	next     int // index of the first message that is not admitted yet
	stored   []*posted
	reserved int64 // the bytes that Posting.reserve has reserved
	ended    bool
	err      *amqp.Error
}

// retry continues the admission, and reports whether the admission has ended.
func (t *Posting) retry() bool {
	c := &t.commit
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended {
		return true
	}
	waits, err := t.admitRemaining()
	if waits && time.Now().Before(c.deadline) {
		return false
	}
	c.ended = true
	c.err = err
	close(c.done)
	return true
}

// admitRemaining admits messages until a message must wait. In that case, err is the error to report if the deadline passes.
func (t *Posting) admitRemaining() (waits bool, err *amqp.Error) {
	c := &t.commit
	for ; c.next < len(t.messages); c.next++ {
		m := &t.messages[c.next]
		r := m.route
		a := m.admit()
		if a.Kind == store.Wait {
			if m.blockedAt.IsZero() {
				// Record when the wait began, because route.admit measures the store's timeout from m.blockedAt.
				m.blockedAt = time.Now()
			}
			return true, cmp.Or(a.Err, amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
				"%q is not accepting messages; try again later", r.address.Name))
		}
		if a.Kind == store.Durable && !t.reserve() {
			// The user's other commits already use all the bytes that a user may commit at a time, so wait.
			return true, errStoreBusy
		}
		switch a = r.checkAdmitted(m.message, a); {
		case a.Kind == store.Reject:
			return false, a.Err
		case a.Kind == store.Durable:
			m.ChargeStoring(r.p.memory.Budget)
			m.skipPacingIfStored()
			m.storedByCommit = true
			c.stored = append(c.stored, m)
		case r.rejectsUnrouted(m.message):
			return false, errUnrouted(r.address.Name)
		case m.wouldBeReleased():
			// The message has no receiver, and would normally be released. But the publisher already has the presumptive outcome
			// accepted, so the only way to report this is to fail the commit.
			return false, amqp.Errorf(amqp.ErrCondPreconditionFailed,
				"%q has no receiver, and its policy (distribution or unrouted) requires one", r.address.Name)
		}
	}
	return false, nil
}

// reserve limits the bytes that one user commits at a time. The first successful call reserves t.commitBytes, and later calls do
// nothing. reserve returns false if the user's other commits leave no room. The store cannot enforce this limit, because the
// store counts a transaction's bytes only in Store.Commit, and could admit many other transactions before that call.
//
// Small transactions are exempt, so that they proceed even if commits to a leaderless shard have used up the limit.
func (t *Posting) reserve() bool {
	if t.commit.reserved > 0 || t.commitBytes <= turnBytes {
		return true
	}
	if !t.memory.ReserveCommit(t.commitBytes) {
		return false
	}
	t.commit.reserved = t.commitBytes
	return true
}

func (m *posted) admit() store.Admission {
	m.route.p.mu.Lock()
	defer m.route.p.mu.Unlock()
	return m.route.admit(m.message)
}

// wouldBeReleased reports whether a direct message would get the outcome released outside a transaction, because it has no
// receiver and the address requires one. A temporary address is exempt, because its owner may leave at any time, and a lost reply
// must not fail the transaction that acknowledges the request.
func (m *posted) wouldBeReleased() bool {
	switch a := m.route.address; {
	case a.TempOwner != "":
		return false
	case a.Balancer() != nil:
		return !a.HasConsumers()
	default:
		return m.route.p.manager.store.Unrouted(a.Name) == store.UnroutedRelease && !a.HasSubscriber(m.Delivery)
	}
}

// Distribute gives the messages of a committed transaction to the direct subscribers.
func (t *Posting) Distribute(b *endpoint.Batch) {
	for _, m := range t.messages {
		// The publisher got this message's credit back with the presumptive outcome, but the copies for the subscribers are made
		// only now. Deduct one credit from the link's future grants, until settleCommitted returns that credit.
		m.route.p.link.Withhold(1)
		m.route.distribute(m.message, b)
	}
	t.reset()
}

// settleCommitted handles the result of forwarding a committed message to the direct subscribers, and returns the credit that
// Distribute withheld. Without that withholding, transactions could queue any number of messages for the consumers of an anycast
// address (one that gives each message to a single consumer).
func (m *message) settleCommitted(kind delivery.Kind, b *endpoint.Batch) {
	if kind == delivery.NoReceiver && !m.storedByCommit {
		m.route.countUnrouted()
	}
	m.publisher.link.Grant(1, b)
}
