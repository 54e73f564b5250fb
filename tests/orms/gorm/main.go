// Ordinary operations of GORM. See ../README.md for the arguments.
package main

import (
	"errors"
	"fmt"
	"os"
	"time"

	"atone.test/gorm/loads"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"
)

type Author struct {
	gorm.Model
	Name    string `gorm:"size:50;uniqueIndex"`
	Karma   int
	Posts   []Post   `gorm:"constraint:OnDelete:CASCADE"`
	Profile *Profile `gorm:"constraint:OnDelete:SET NULL"`
}

type Profile struct {
	ID       uint
	AuthorID *uint
	Bio      string
}

type Tag struct {
	ID   uint
	Name string `gorm:"size:50;uniqueIndex"`
}

type Post struct {
	ID       uint
	AuthorID uint
	Title    string
	Price    float64
	Tags     []Tag     `gorm:"many2many:post_tags;constraint:OnDelete:CASCADE"`
	Comments []Comment `gorm:"constraint:OnDelete:CASCADE"`
}

type Comment struct {
	ID     uint
	PostID uint
	Text   string
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func setup(db *gorm.DB) {
	must(db.AutoMigrate(&Author{}, &Profile{}, &Tag{}, &Post{}, &Comment{}))
	tags := []Tag{{Name: "a"}, {Name: "b"}, {Name: "c"}}
	must(db.Create(&tags).Error)
	for _, name := range []string{"ann", "bob", "cy", "dee"} {
		post := func() Post {
			return Post{Title: name, Price: 1.5, Tags: tags[:2], Comments: []Comment{{Text: "first"}}}
		}
		must(db.Create(&Author{Name: name, Posts: []Post{post(), post()}, Profile: &Profile{Bio: name}}).Error)
	}
}

func run(db *gorm.DB) {
	report := func(name string, rows int64, err error) {
		if err != nil {
			fmt.Printf("FAILED %s: %v\n", name, err)
		} else {
			fmt.Printf("ok %s: %d\n", name, rows)
		}
	}
	do := func(name string, result *gorm.DB) { report(name, result.RowsAffected, result.Error) }
	tags := func(post uint) *gorm.Association { return db.Model(&Post{ID: post}).Association("Tags") }
	var ann Author
	must(db.Preload("Posts.Tags").Preload("Profile").First(&ann, 1).Error)

	do("Create", db.Create(&Author{Name: "eve"}))
	do("Create with associations", db.Create(&Author{Name: "fay", Posts: []Post{{Title: "t", Tags: []Tag{{ID: 1, Name: "a"}}}}}))
	do("CreateInBatches", db.CreateInBatches([]Comment{{PostID: 2, Text: "x"}, {PostID: 2, Text: "y"}, {PostID: 3, Text: "z"}}, 2))
	ann.Karma, ann.Posts[0].Title = 5, "säved"
	do("Save with associations", db.Save(&ann))
	do("Save all associations", db.Session(&gorm.Session{FullSaveAssociations: true}).Save(&ann))
	do("Save a new row with its key", db.Save(&Tag{ID: 50, Name: "fifty"}))
	do("Save a slice", db.Save([]Tag{{ID: 2, Name: "B"}, {ID: 51, Name: "new"}}))
	do("Update", db.Model(&Author{}).Where("name = ?", "bob").Update("karma", 3))
	do("Updates", db.Model(&Post{ID: 3}).Updates(Post{Title: "three", Price: 3.25}))
	do("UpdateColumn with an expression", db.Model(&Post{}).Where("id > ?", 2).UpdateColumn("price", gorm.Expr("price * ?", 2)))
	count := db.Model(&Post{}).Select("count(*)").Where("posts.author_id = authors.id")
	do("Update from a subquery", db.Model(&Author{}).Where("id <= 2").Update("karma", count))
	do("FirstOrCreate", db.Where(Author{Name: "gus"}).Assign(Author{Karma: 1}).FirstOrCreate(&Author{}))
	do("OnConflict DoNothing", db.Clauses(clause.OnConflict{DoNothing: true}).Create(&[]Tag{{Name: "a"}, {Name: "d"}}))
	byName := clause.OnConflict{Columns: []clause.Column{{Name: "name"}}, DoUpdates: clause.AssignmentColumns([]string{"karma"})}
	do("OnConflict DoUpdates", db.Clauses(byName).Create(&[]Author{{Name: "cy", Karma: 7}, {Name: "hal"}}))
	report("Association Append", 0, tags(3).Append(&Tag{ID: 3, Name: "c"}))
	report("Association Replace", 0, tags(4).Replace(&Tag{ID: 3, Name: "c"}))
	report("Association Delete", 0, tags(5).Delete(&Tag{ID: 1}))
	report("Association Clear", 0, tags(6).Clear())
	report("replace a has-one", 0, db.Model(&ann).Association("Profile").Replace(&Profile{Bio: "second"}))
	report("nested Transaction", 0, db.Transaction(func(tx *gorm.DB) error {
		discarded := tx.Transaction(func(tx *gorm.DB) error {
			return errors.Join(tx.Create(&Tag{ID: 60, Name: "discarded"}).Error, os.ErrInvalid)
		})
		if discarded.Error() != os.ErrInvalid.Error() {
			return discarded
		}
		return tx.Create(&Tag{ID: 61, Name: "kept"}).Error
	}))
	report("Locking", 0, db.Transaction(func(tx *gorm.DB) error {
		return tx.Clauses(clause.Locking{Strength: "UPDATE"}).First(&Author{}, "name = ?", "bob").Error
	}))
	do("soft Delete", db.Delete(&Author{}, 3))
	do("Delete with a subquery", db.Where("post_id IN (?)", db.Model(&Post{}).Select("id").Where("title = ?", "cy")).Delete(&Comment{}))
	do("Delete with associations", db.Select(clause.Associations).Delete(&Post{ID: 7}))
	do("cascading Delete", db.Unscoped().Delete(&Author{}, 1))
}

func main() {
	mode, family, port, user, password := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	if mode == "loads" {
		must(loads.Serve(family, port, user, password, os.Args[6]))
		return
	}
	dialect := mysql.Open(fmt.Sprintf("%s:%s@tcp(127.0.0.1:%s)/shop?parseTime=true", user, password, port))
	if family == "postgres" {
		dialect = postgres.Open(fmt.Sprintf("postgres://%s:%s@127.0.0.1:%s/shop", user, password, port))
	}
	now := func() time.Time { return time.Date(2026, 1, len(mode), 12, 0, 0, 0, time.UTC) }
	db, err := gorm.Open(dialect, &gorm.Config{NowFunc: now, Logger: logger.Discard})
	must(err)
	if mode == "setup" {
		setup(db)
		return
	}
	pool, err := db.DB()
	must(err)
	pool.SetMaxOpenConns(1)
	for _, xid := range os.Args[6:] {
		must(db.Exec("SELECT atone_join(?)", xid).Error)
	}
	run(db)
}
