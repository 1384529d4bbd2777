package operations

import (
	"context"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/waypoint/internal/issuers"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// storedAuth is a meta that only holds the auth.State.
type storedAuth struct {
	state   []byte
	commits int
}

func (s *storedAuth) CallLeader(_ context.Context, _ uint32, req proto.Message) (proto.Message, error) {
	if set, ok := req.(*pb.SetAuthRequest); ok {
		s.state = set.State
		s.commits++
	}
	return &pb.AuthUpdate{State: s.state}, nil
}

func TestKeysAreCommittedOnlyIfTheyChange(t *testing.T) {
	corp := issuer.New(t)
	state := auth.NewState()
	state.Issuers = map[string]*auth.Issuer{"corp": {URL: corp.URL}}
	stored := &storedAuth{state: state.Encode()}
	store := KeyStore{Leaders: stored, Guard: auth.NewGuard(auth.Config{})}
	commit := func(name, url string, wantCommits int) {
		t.Helper()
		keys, err := auth.ParseKeySet(corp.KeySet())
		if err == nil {
			err = store.Commit(t.Context(), name, issuers.Source{URL: url}, issuers.Published{Keys: keys})
		}
		if err != nil || stored.commits != wantCommits {
			t.Fatalf("got %d commits and %v, want %d", stored.commits, err, wantCommits)
		}
	}
	commit("removed", corp.URL, 0)
	commit("corp", "https://former.example", 0)
	commit("corp", corp.URL, 1)
	commit("corp", corp.URL, 1)
	corp.Rotate()
	commit("corp", corp.URL, 2)
}
