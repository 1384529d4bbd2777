package storage

import (
	"errors"
	"fmt"
	"time"
)

// Close flushes the state so that the next start replays few entries, updates the watermarks (the record of how much has been
// synced), and closes all files. Every Iter, Export and Import must be closed first. Later calls on the Store return ErrClosed.
//
// Close waits for calls in progress and for the flush. If the disk is full or has failed, Close does not wait. It returns an
// error and leaves the files as a crash would, and the directory stays locked until the process exits. Repeated calls return the
// same result.
func (s *Store) Close() error {
	s.closeOnce.Do(func() {
		s.closing.Store(true)
		done := make(chan error, 1)
		// Skip shutdown if the Store has failed. The call that failed stays blocked in Store.fatal, and shutdown would wait for
		// that call forever.
		if s.Err() == nil {
			go func() { done <- s.shutdown() }()
		}
		tick := time.NewTicker(s.cfg.SpaceInterval)
		defer tick.Stop()
		for {
			select {
			case s.closeErr = <-done:
				return
			case <-s.failed:
				s.closeErr = fmt.Errorf("storage was not closed cleanly: %w", s.Err())
				return
			case <-tick.C:
				// If a write is waiting for disk space, stop waiting for shutdown, which may never finish: shutdown may be
				// waiting for that write, or may have issued it.
				if s.space.hasWaiters() {
					s.closeErr = errors.New("storage was not closed cleanly: disk is full")
					return
				}
			}
		}
	})
	return s.closeErr
}

func (s *Store) shutdown() error {
	s.gate.Lock() // waits for calls in progress; later calls fail because s.closing is set
	defer s.gate.Unlock()
	s.metrics.unregister(s.cfg.Registerer)
	s.cancel()
	err := s.closeExports()
	s.wg.Wait()
	err = errors.Join(err, s.stateDB.Flush())
	for _, l := range s.openLogs() {
		err = errors.Join(err, l.close())
	}
	// The watermarks are updated in two steps. updateWatermarks needs the database open, to read the durable applied indexes.
	// updateManifestWatermark needs it closed, because only then is the length of Pebble's manifest final.
	err = errors.Join(err, s.votes.mirror(), s.updateWatermarks())
	err = errors.Join(err, s.closeDatabase())
	err = errors.Join(err, s.updateManifestWatermark(), s.watermarks.close(), s.votes.close())
	return errors.Join(err, s.closeDirectory())
}

func (s *Store) closeDatabase() (err error) {
	if s.stateDB != nil {
		err = s.stateDB.Close()
	}
	if s.cache != nil {
		s.cache.Unref()
	}
	return err
}

// closeDirectory stops the background goroutines and unlocks the directory.
func (s *Store) closeDirectory() (err error) {
	s.cancel()
	s.wg.Wait()
	s.space.close()
	if s.lock != nil {
		err = s.lock.Close()
	}
	return errors.Join(err, s.health.Close())
}

// releaseAll releases whatever a failed open has acquired.
func (s *Store) releaseAll() {
	s.closing.Store(true)
	s.metrics.unregister(s.cfg.Registerer)
	s.cancel()
	s.wg.Wait() // the presence check uses the database
	err := s.closeDatabase()
	if s.watermarks != nil {
		err = errors.Join(err, s.watermarks.close())
	}
	if s.votes != nil {
		err = errors.Join(err, s.votes.close())
	}
	if err = errors.Join(err, s.closeDirectory()); err != nil {
		s.cfg.Logger.Warn("cannot clean up after a failed open", errAttr(err))
	}
}
