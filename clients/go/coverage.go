package atone

import (
	"log/slog"
	"sync"
	"sync/atomic"
)

var (
	isStrict atomic.Bool
	warned   sync.Map
)

// SetStrict chooses what happens to work that a global transaction may not cover. In strict mode it makes its
// transaction fail. Otherwise it gives one warning.
func SetStrict(strict bool) { isStrict.Store(strict) }

func warnOnce(message string) {
	if _, seen := warned.LoadOrStore(message, true); !seen {
		slog.Warn(message)
	}
}

// notCovered warns once and returns nil. In strict mode, it prevents the commit and returns the error instead.
func (s *scope) notCovered(err error) error {
	if !isStrict.Load() {
		warnOnce(err.Error())
		return nil
	}
	s.failure.CompareAndSwap(nil, &err)
	return err
}
