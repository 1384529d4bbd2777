package operations

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeMeta is a meta leader with one subscription, no users and an empty policy. Its state never changes.
type fakeMeta struct {
	deleteError error    // the response to a DeleteSubscriptionRequest
	editIDs     []uint64 // of the edits that it has received
}

func (m *fakeMeta) CallLeader(_ context.Context, _ uint32, req proto.Message) (proto.Message, error) {
	policy := &pb.PolicyResponse{Policy: new(model.Policy).Encode()}
	switch req := req.(type) {
	case *pb.ListSubscriptionsRequest:
		if req.Deleted {
			return new(pb.ListSubscriptionsResponse), nil
		}
		return &pb.ListSubscriptionsResponse{Subscriptions: []*pb.SubscriptionInfo{{Id: 1, Name: "billing"}}}, nil
	case *pb.DeleteSubscriptionRequest:
		return nil, m.deleteError
	case *pb.GetAuthRequest:
		return new(pb.AuthUpdate), nil
	case *pb.SetAuthRequest:
		m.editIDs = append(m.editIDs, req.EditId)
		return nil, nil
	case *pb.GetPolicyRequest:
		return policy, nil
	case *pb.SetPolicyRequest:
		m.editIDs = append(m.editIDs, req.EditId)
		return policy, nil
	}
	return nil, rpc.Unsupported(req)
}

func TestEachEditHasItsOwnID(t *testing.T) {
	leader := new(fakeMeta)
	a := New(Config{Leaders: leader}, nil)
	for range 2 {
		if _, err := a.CreateUser(t.Context(), admin.CreateUserRequest{Name: "anna"}); err != nil {
			t.Fatal(err)
		}
		if _, err := editBrokerRules(t.Context(), a, false, func(*model.Policy) (bool, error) { return true, nil }); err != nil {
			t.Fatal(err)
		}
	}
	distinct := map[uint64]bool{}
	for _, id := range leader.editIDs {
		distinct[id] = true
	}
	if len(distinct) != 4 || distinct[0] {
		t.Errorf("got the IDs %v, want four distinct ones other than 0", leader.editIDs)
	}
}

func TestDeleteSucceedsIfItsRetryFindsNothing(t *testing.T) {
	for condition, want := range map[amqp.Symbol]error{amqp.ErrCondNotFound: nil, amqp.ErrCondPreconditionFailed: admin.ErrConflict} {
		a := New(Config{Leaders: &fakeMeta{deleteError: rpc.Errorf(condition, "refused")}}, nil)
		req := admin.DeleteSubscriptionRequest{Name: "billing", Now: true}
		if _, err := a.DeleteSubscription(t.Context(), req); !errors.Is(err, want) {
			t.Errorf("meta responds with %s: got %v, want %v", condition, err, want)
		}
	}
}
