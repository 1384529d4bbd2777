package inspect

import (
	"context"

	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// DiskUse lists who keeps the most bytes on disk, and the members' volumes.
func (s *Service) DiskUse(ctx context.Context, store *waypoint.Admin, req admin.DiskUseRequest) (admin.DiskUse, error) {
	use, err := store.DiskUse(ctx, req)
	if err != nil {
		return use, err
	}
	cluster, err := s.queryCluster(ctx, clusterQuery{Details: true, SkipVoterWait: true})
	for _, m := range cluster.Nodes {
		volume := admin.Volume{Node: m.Name}
		if m.Status != nil {
			volume.Size, volume.Free = m.Status.DiskTotal, m.Status.DiskFree
		}
		for _, g := range cluster.Groups {
			replica, _ := g.LiveReplica(m.Name)
			volume.Stored += replica.Bytes
		}
		use.Volumes = append(use.Volumes, volume)
	}
	return use, err
}
