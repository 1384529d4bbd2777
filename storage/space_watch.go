package storage

import "sync"

// spaceWatcher passes the latest Space to one callback on its own goroutine, so that a slow callback delays neither
// writers nor other watchers.
type spaceWatcher struct {
	changed chan struct{} // capacity 1, so notifications coalesce
	quit    chan struct{}
	once    sync.Once
	done    chan struct{}
}

func (sp *spaceMonitor) watch(fn func(Space)) (stop func()) {
	w := &spaceWatcher{
		changed: make(chan struct{}, 1),
		quit:    make(chan struct{}),
		done:    make(chan struct{}),
	}
	sp.mu.Lock()
	if sp.watchers != nil {
		sp.watchers[w] = struct{}{}
	}
	sp.mu.Unlock()
	w.notify()
	go func() {
		defer close(w.done)
		for {
			select {
			case <-w.quit:
				return
			case <-w.changed:
				fn(sp.current())
			}
		}
	}()
	return func() {
		sp.mu.Lock()
		delete(sp.watchers, w)
		sp.mu.Unlock()
		w.stop()
	}
}

func (w *spaceWatcher) notify() {
	select {
	case w.changed <- struct{}{}:
	default:
	}
}

func (w *spaceWatcher) stop() {
	w.once.Do(func() { close(w.quit) })
	<-w.done
}
