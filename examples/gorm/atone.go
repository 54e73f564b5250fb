package main

import (
	"errors"
	"net/url"
	"slices"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// xidKey is the context key for the request's Atone-Xid header.
type xidKey struct{}

// useAtone tags each statement with the xid in its context.
func useAtone(db *gorm.DB) error {
	tag := func(db *gorm.DB) {
		s := db.Statement
		xid, _ := s.Context.Value(xidKey{}).(string)
		comment := "/*atone_xid='" + url.QueryEscape(xid) + "'*/"
		if xid != "" && s.SQL.Len() > 0 { // Exec and Raw
			s.SQL.WriteString("\n" + comment)
		} else if xid != "" {
			s.Clauses["ATONE"] = clause.Clause{Expression: clause.Expr{SQL: comment}}
			s.BuildClauses = slices.Concat([]string{"ATONE"}, s.BuildClauses)
		}
	}
	c := db.Callback()
	return errors.Join(
		c.Create().Before("gorm:create").Register("atone", tag), c.Query().Before("gorm:query").Register("atone", tag),
		c.Update().Before("gorm:update").Register("atone", tag), c.Delete().Before("gorm:delete").Register("atone", tag),
		c.Row().Before("gorm:row").Register("atone", tag), c.Raw().Before("gorm:raw").Register("atone", tag))
}
