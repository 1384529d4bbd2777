package storage

import (
	"errors"
	"fmt"
)

// BaseFeatureLevel is the feature level that every build supports.
const BaseFeatureLevel = 1

// ExchangesLevel is the feature level that adds exchanges, bound queues and exclusive queues.
const ExchangesLevel = 2

// ForkInheritanceLevel is the feature level from which a forked feed inherits the old feed's deduplication keys, and the room
// that prepared transactions have reserved. A feed is a log of messages within a shard. Editing a subscription can fork a new
// feed for that subscription.
const ForkInheritanceLevel = 2

// ObservedJumpsLevel is the feature level from which a group records whether a leader saw the wall clocks jump. The record
// distinguishes a real jump from time that passed while the group was down; see clustertime.Jump.Observed.
const ObservedJumpsLevel = 2

// SafeDefaultsLevel is the feature level from which default settings lose no message (G19). A backlog has only the limits that
// someone has set, and closing a link keeps its subscription.
const SafeDefaultsLevel = 3

// FeatureLevel is the highest feature level that this build supports. A feature level names a set of formats for files, commands
// and records. "Changing a format" in CONTRIBUTING.md explains how to add a level.
const FeatureLevel = SafeDefaultsLevel

// ErrNewer is wrapped by every error for data in a format that this build does not support. The data is intact, and a
// newer build can read it.
var ErrNewer = errors.New("written by a newer version of Posthouse")

// FeatureLevel returns the highest feature level that the Store supports; see Config.FeatureLevel.
func (s *Store) FeatureLevel() uint32 { return s.cfg.FeatureLevel }

// RequireFeatureLevel durably records that the directory may hold data of the given level. From then on, Open fails in a build
// that supports only lower levels. The recorded level never decreases. If the Store itself does not support the level,
// RequireFeatureLevel writes nothing and returns an error that wraps ErrNewer.
func (s *Store) RequireFeatureLevel(level uint32) error {
	if err := s.cfg.checkFeatureLevel(level); err != nil {
		return err
	}
	s.identityMu.Lock()
	defer s.identityMu.Unlock()
	if level <= max(s.identity.FeatureLevel, BaseFeatureLevel) {
		return nil
	}
	leave, err := s.enter()
	if err != nil {
		return err
	}
	defer leave()
	s.identity.FeatureLevel = level
	s.fail("cannot record the feature level", s.identity.write(s.fs, s.cfg.Dir))
	return nil
}

func (c Config) checkFeatureLevel(level uint32) error {
	if level > c.FeatureLevel {
		return fmt.Errorf("%w: the cluster has feature level %d, and this version supports up to %d", ErrNewer, level, c.FeatureLevel)
	}
	return nil
}
