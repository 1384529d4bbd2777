package node

import (
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
)

// readPolicies decodes the policy that an edge receives from its interior router.
func readPolicies(document []byte) (router.Policies, error) {
	p, err := model.DecodePolicy(document)
	return store.PolicyView{Policy: p}, err
}
