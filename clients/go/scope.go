package atone

import (
	"context"
	"regexp"
	"sync"
	"sync/atomic"
)

var xidPattern = regexp.MustCompile(`^[0-7][0-9A-HJKMNP-TV-Za-hjkmnp-tv-z]{25}$`)

// scope is this service's part in a global transaction. Goroutines with its context share it until it ends.
type scope struct {
	xid     string
	decides bool
	// The writes and calls that may have taken effect. A local rollback takes its own back.
	writes atomic.Int64
	// A statement met a deadlock or a lock timeout, here or in a service that was called.
	hasConflict atomic.Bool
	// The error of a nested block that had written.
	nestedFailure atomic.Pointer[error]
	hasEnded      atomic.Bool

	mutex    sync.Mutex
	onCommit []func()
}

type scopeKey struct{}

func newScope(xid string, decides bool) (*scope, error) {
	if !xidPattern.MatchString(xid) {
		return nil, errMalformed
	}
	return &scope{xid: xid, decides: decides}, nil
}

func enter(ctx context.Context, s *scope) context.Context {
	return context.WithValue(ctx, scopeKey{}, s)
}

func current(ctx context.Context) *scope {
	if s, _ := ctx.Value(scopeKey{}).(*scope); s != nil && !s.hasEnded.Load() {
		return s
	}
	return nil
}

func (s *scope) observe(err error) {
	if s != nil && err != nil && hasCode(err, conflict) {
		s.hasConflict.Store(true)
	}
}

// IsActive reports whether the context is in a global transaction.
func IsActive(ctx context.Context) bool {
	return current(ctx) != nil
}

// Detached returns a context outside the global transaction. Its work needs a local transaction of its own.
func Detached(ctx context.Context) context.Context {
	return enter(ctx, nil)
}

// Forward returns the xid, for a call to another service. Whoever knows it can decide the transaction.
func Forward(ctx context.Context) (xid string, ok bool) {
	s := current(ctx)
	if s == nil {
		return "", false
	}
	// That service may write, so a later failure here rolls back.
	s.writes.Add(1)
	return s.xid, true
}

// OnCommit runs the action after the global commit, or at once outside a transaction.
func OnCommit(ctx context.Context, action func()) error {
	s := current(ctx)
	if s == nil {
		action()
		return nil
	}
	if !s.decides {
		return ErrNotInitiator
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.onCommit = append(s.onCommit, action)
	return nil
}

func (s *scope) committed() {
	s.mutex.Lock()
	actions := s.onCommit
	s.mutex.Unlock()
	for _, action := range actions {
		action()
	}
}
