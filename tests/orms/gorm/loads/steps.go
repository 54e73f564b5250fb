package loads

import (
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// A load returns a slice of objects.
type load func(tx *gorm.DB) (any, error)

// A write stores what the last load has returned.
type write func(tx *gorm.DB, loaded any) error

// find is the load of all objects that a query selects.
func find[T any](query func(tx *gorm.DB) *gorm.DB) load {
	return func(tx *gorm.DB) (any, error) {
		var objects []T
		err := query(tx).Find(&objects).Error
		return objects, err
	}
}

func novels(tx *gorm.DB) *gorm.DB {
	return tx.Where("genre = ?", "novel")
}

func loadsOn(family string) map[string]load {
	lock := clause.Locking{Strength: clause.LockingStrengthUpdate}
	// MariaDB cannot name the tables to lock.
	if family != "mariadb" {
		lock.Table = clause.Table{Name: clause.CurrentTable}
	}
	skippingLock := lock
	skippingLock.Options = clause.LockingOptionsSkipLocked

	return map[string]load{
		"load by key": func(tx *gorm.DB) (any, error) {
			var book Book
			err := tx.First(&book, 201).Error
			return []Book{book}, err
		},
		"load by condition": find[Book](func(tx *gorm.DB) *gorm.DB {
			return novels(tx).Order("id")
		}),
		"load by subquery": find[Author](func(tx *gorm.DB) *gorm.DB {
			return tx.Where("id IN (?)", novels(tx).Model(&Book{}).Select("author_id"))
		}),
		"load from a subquery": find[Book](func(tx *gorm.DB) *gorm.DB {
			return tx.Table("(?) AS novels", novels(tx).Model(&Book{}))
		}),
		"load by Joins and key": find[Book](func(tx *gorm.DB) *gorm.DB {
			return tx.Joins("Author").Where("book.id = ?", 201)
		}),
		"load by nested Joins": find[Review](func(tx *gorm.DB) *gorm.DB {
			return novels(tx).Joins("Book").Joins("Book.Author")
		}),
		"load by nested Preload": find[Author](func(tx *gorm.DB) *gorm.DB {
			return tx.Preload("Books.Reviews").Where("name = ?", "ann")
		}),
		"load many-to-many by Preload": find[Book](func(tx *gorm.DB) *gorm.DB {
			return novels(tx).Preload("Labels")
		}),
		"load by Association": func(tx *gorm.DB) (any, error) {
			var labels []Label
			err := tx.Model(&Book{ID: 201}).Association("Labels").Find(&labels)
			return labels, err
		},
		"load by FindInBatches": func(tx *gorm.DB) (any, error) {
			var books []Book
			var batch []Book
			err := novels(tx).FindInBatches(&batch, 1, func(*gorm.DB, int) error {
				books = append(books, batch...)
				return nil
			}).Error
			return books, err
		},
		"load a page": find[Book](func(tx *gorm.DB) *gorm.DB {
			return tx.Joins("Author").Order("book.id").Offset(1).Limit(2)
		}),
		"load beside a lock": find[Job](func(tx *gorm.DB) *gorm.DB {
			return tx.Clauses(lock).InnerJoins("Book").Where("job.id = ?", 501)
		}),
		"load beside SKIP LOCKED": find[Job](func(tx *gorm.DB) *gorm.DB {
			return tx.Clauses(skippingLock).InnerJoins("Book").Where("state = ?", "open").Order("job.id").Limit(1)
		}),
	}
}

func edited(loaded any) []Book {
	books := loaded.([]Book)
	for index := range books {
		books[index].Note += "!"
	}
	return books
}

var writes = map[string]write{
	"copy": func(tx *gorm.DB, loaded any) error {
		return tx.Create(&Receipt{ID: 901, Note: notesOf(loaded) + "!"}).Error
	},
	"save each": func(tx *gorm.DB, loaded any) error {
		for _, book := range edited(loaded) {
			if err := tx.Save(&book).Error; err != nil {
				return err
			}
		}
		return nil
	},
	"save a slice": func(tx *gorm.DB, loaded any) error {
		books := edited(loaded)
		return tx.Save(&books).Error
	},
}
