package atone

import (
	"context"
	"fmt"
	"net/http"
	"reflect"
	"regexp"
	"sync"
	"sync/atomic"
)

var xidPattern = regexp.MustCompile(`^[0-7][0-9A-HJKMNP-TV-Za-hjkmnp-tv-z]{25}$`)

// scope is this service's part in a global transaction. Goroutines with its context share it until it ends.
// After a rollback they stay in it, so that the proxy refuses their writes.
type scope struct {
	xid     string
	decides bool
	// The writes and calls that may have taken effect. A local rollback takes its own back.
	writes atomic.Int64
	// A statement met a deadlock or a lock timeout, here or in a service that was called.
	hasConflict atomic.Bool
	// What prevents the commit, such as the error of a nested block that had written.
	failure atomic.Pointer[error]
	// The open local transactions that began before this scope and have written in it.
	outerWriters atomic.Int64
	// A participant's handler has failed, whatever status that is answered with.
	hasFailed atomic.Bool

	hasEnded, isRolledBack, isCommitted atomic.Bool

	mutex      sync.Mutex
	onCommit   []func()
	unanswered []*Call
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

// ginKey is the key under which a *gin.Context returns itself.
const ginKey = "_gin-gonic/gin/contextkey"

// lookUp returns the context's scope, even if that has ended. A context from [Detached] has chosen nil.
func lookUp(ctx context.Context) (s *scope, isChosen bool) {
	s, isChosen = ctx.Value(scopeKey{}).(*scope)
	if !isChosen {
		// By default, Gin's context does not pass on the values of its request's.
		if gin := reflect.Indirect(reflect.ValueOf(ctx.Value(ginKey))); gin.Kind() == reflect.Struct {
			if request, _ := gin.FieldByName("Request").Interface().(*http.Request); request != nil {
				s, isChosen = request.Context().Value(scopeKey{}).(*scope)
			}
		}
	}
	return s, isChosen
}

func current(ctx context.Context) *scope {
	s, _ := lookUp(ctx)
	if s != nil && (!s.hasEnded.Load() || s.isRolledBack.Load()) {
		return s
	}
	return nil
}

// obstacle returns why the transaction must not commit, or nil.
func (s *scope) obstacle() error {
	if failure := s.failure.Load(); failure != nil {
		return *failure
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if len(s.unanswered) > 0 {
		return fmt.Errorf("a call to %s got no answer, so half of its work may be done", s.unanswered[0].host)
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

// Current returns the xid of the context's global transaction. Whoever knows it can decide the transaction.
func Current(ctx context.Context) (xid string, ok bool) {
	if s := current(ctx); s != nil {
		return s.xid, true
	}
	return "", false
}

// Observe records a statement that the context's transaction has run without this package's connector, and its error
// if it has one. It serves to cover a further driver.
func Observe(ctx context.Context, statement string, err error) {
	s := current(ctx)
	if s == nil {
		return
	}
	if found := kindOf(statement); found == kindWrite || found == kindMixed {
		s.writes.Add(1)
	}
	s.observe(err)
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
