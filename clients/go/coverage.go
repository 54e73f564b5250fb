package atone

import (
	"log/slog"
	"sync"
	"sync/atomic"
)

var (
	isStrictOff atomic.Bool
	warned      sync.Map
)

// SetStrict chooses what happens to work that a global transaction may not cover. In strict mode, which is the
// default, it makes its transaction fail. Otherwise it gives one warning.
func SetStrict(strict bool) { isStrictOff.Store(!strict) }

func warnOnce(message string) {
	if _, seen := warned.LoadOrStore(message, true); !seen {
		slog.Warn(message)
	}
}

// notCovered prevents the commit and returns the error. If strict mode is turned off, it warns once and returns nil.
func (s *scope) notCovered(err error) error {
	if isStrictOff.Load() {
		warnOnce(err.Error())
		return nil
	}
	s.failure.CompareAndSwap(nil, &err)
	return err
}
