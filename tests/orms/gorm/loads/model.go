package loads

// The tables of ../../loads.sql.

type Author struct {
	ID    int
	Name  string
	Note  string
	Books []Book
}

type Book struct {
	ID       int
	AuthorID int
	Genre    string
	Note     string
	Author   *Author
	Reviews  []Review
	Labels   []Label `gorm:"many2many:book_label"`
}

type Review struct {
	ID     int
	BookID int
	Note   string
	Book   *Book
}

type Label struct {
	ID   int
	Note string
}

type Job struct {
	ID     int
	BookID int
	State  string
	Note   string
	Book   *Book
}

type Receipt struct {
	ID   int
	Note string
}
