package atone

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
)

// This file notices work that a block does without its context.
//
// Only the context joins a transaction. The goroutine serves to refuse, never to join: it may be running another
// request's work, which a rollback must not undo. A goroutine that the block starts is not watched, because
// context.Background() is the usual way to let its work outlive the block.

var (
	// watched has, by the id of each goroutine that runs a block or a participant's handler, that scope.
	watched sync.Map
	// watchedCount spares a process without global transactions the cost of finding a goroutine's id.
	watchedCount atomic.Int64

	errWriteWithoutContext = errors.New("atone: a write in a global transaction lacks its context, so a rollback " +
		"would not undo it; pass the block's context, as with ExecContext or GORM's WithContext, or pass " +
		"atone.Detached(ctx) to stay outside")
	errBlockWithoutContext = errors.New("atone: a block in a global transaction lacks its context, so it would " +
		"commit on its own; pass the outer block's context, or pass atone.Detached(ctx) to stay outside")
)

// goroutineID reads the id from the first line of a stack trace, such as "goroutine 18 [running]:".
func goroutineID() string {
	var trace [40]byte
	line := bytes.TrimPrefix(trace[:runtime.Stack(trace[:], false)], []byte("goroutine "))
	id, _, _ := bytes.Cut(line, []byte(" "))
	return string(id)
}

// watch records that this goroutine runs the scope's work, until it calls the result.
func (s *scope) watch() (stop func()) {
	id := goroutineID()
	outer, hasOuter := watched.Swap(id, s)
	watchedCount.Add(1)
	return func() {
		watchedCount.Add(-1)
		if hasOuter {
			watched.Store(id, outer)
		} else {
			watched.Delete(id)
		}
	}
}

// missedScope returns the scope that this goroutine runs, if the context comes neither from a scope nor from
// [Detached]. Otherwise it returns nil.
func missedScope(ctx context.Context) *scope {
	if watchedCount.Load() == 0 {
		return nil
	}
	if _, isChosen := lookUp(ctx); isChosen {
		return nil
	}
	running, isWatched := watched.Load(goroutineID())
	if !isWatched {
		return nil
	}
	return running.(*scope)
}

// RequireContext returns an error in strict mode if the statement may write, and a block or a participant's handler
// sends it without its context. That transaction then cannot commit. It serves to cover a further driver.
func RequireContext(ctx context.Context, statement string) error {
	if watchedCount.Load() == 0 {
		return nil
	}
	if found := kindOf(statement); found != kindWrite && found != kindMixed {
		return nil
	}
	s := missedScope(ctx)
	// An application may tag its statements by hand.
	if s == nil || strings.Contains(statement, s.xid) {
		return nil
	}
	return s.notCovered(errWriteWithoutContext)
}
