package forward_test

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// sendRaw sends a payload as soon as the link has credit.
func sendRaw(t *testing.T, s *endpointtest.Sender, payload []byte) endpoint.SendRef {
	t.Helper()
	ref, err := s.Send(Background(t), &endpoint.Outgoing{Tail: payload})
	if err != nil {
		t.Fatal(err)
	}
	return ref
}

// manualStore passes the receipt of each publish to the test.
type manualStore struct {
	*FakeStore
	receipts chan store.Receipt
}

func newManualStore() *manualStore {
	s := &manualStore{&FakeStore{Admission: store.Admission{Kind: store.Durable}}, make(chan store.Receipt, 100)}
	s.OnPublish = func(p store.Publish) { s.receipts <- p.Receipt }
	return s
}
