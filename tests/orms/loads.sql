-- The tables that the programs map in the mode `loads`, on all servers.
-- Each row has its own note. No key occurs as another value, except as a reference to its row.
CREATE TABLE author (id INT PRIMARY KEY, name VARCHAR(20) NOT NULL UNIQUE, note VARCHAR(100));
INSERT INTO author VALUES (101, 'ann', 'note-author-a'), (102, 'bob', 'note-author-b'), (103, 'cy', 'note-author-c');

CREATE TABLE book (
  id INT PRIMARY KEY, author_id INT NOT NULL, genre VARCHAR(20), note VARCHAR(100),
  FOREIGN KEY (author_id) REFERENCES author (id)
);
INSERT INTO book VALUES
  (201, 101, 'novel', 'note-book-a'), (202, 101, 'novel', 'note-book-b'),
  (203, 102, 'poems', 'note-book-c'), (204, 103, 'essay', 'note-book-d');

CREATE TABLE review (
  id INT PRIMARY KEY, book_id INT NOT NULL, note VARCHAR(100),
  FOREIGN KEY (book_id) REFERENCES book (id)
);
INSERT INTO review VALUES
  (301, 201, 'note-review-a'), (302, 202, 'note-review-b'), (303, 203, 'note-review-c'), (304, 204, 'note-review-d');

CREATE TABLE label (id INT PRIMARY KEY, note VARCHAR(100));
INSERT INTO label VALUES (401, 'note-label-a'), (402, 'note-label-b'), (403, 'note-label-c');

CREATE TABLE book_label (
  book_id INT NOT NULL, label_id INT NOT NULL, PRIMARY KEY (book_id, label_id),
  FOREIGN KEY (book_id) REFERENCES book (id), FOREIGN KEY (label_id) REFERENCES label (id)
);
INSERT INTO book_label VALUES (201, 401), (201, 402), (202, 402), (203, 403), (204, 403);

-- A worker locks a job, and loads its book.
CREATE TABLE job (
  id INT PRIMARY KEY, book_id INT NOT NULL, state VARCHAR(20), note VARCHAR(100),
  FOREIGN KEY (book_id) REFERENCES book (id)
);
CREATE INDEX job_state ON job (state);
INSERT INTO job VALUES (501, 201, 'open', 'note-job-a'), (502, 203, 'done', 'note-job-b'), (503, 204, 'done', 'note-job-c');

-- Inheritance with joined tables.
CREATE TABLE payment (id INT PRIMARY KEY, kind VARCHAR(20), state VARCHAR(20), note VARCHAR(100));
INSERT INTO payment VALUES
  (601, 'card', 'open', 'note-payment-a'), (602, 'bank', 'open', 'note-payment-b'),
  (603, 'card', 'done', 'note-payment-c'), (604, 'bank', 'done', 'note-payment-d');
CREATE TABLE card_payment (id INT PRIMARY KEY, card_note VARCHAR(100), FOREIGN KEY (id) REFERENCES payment (id));
INSERT INTO card_payment VALUES (601, 'note-card-a'), (603, 'note-card-c');
CREATE TABLE bank_payment (id INT PRIMARY KEY, bank_note VARCHAR(100), FOREIGN KEY (id) REFERENCES payment (id));
INSERT INTO bank_payment VALUES (602, 'note-bank-b'), (604, 'note-bank-d');

-- Inheritance with a table per class.
CREATE TABLE car (id INT PRIMARY KEY, state VARCHAR(20), note VARCHAR(100));
INSERT INTO car VALUES (701, 'free', 'note-car-a'), (702, 'rented', 'note-car-b');
CREATE TABLE bike (id INT PRIMARY KEY, state VARCHAR(20), note VARCHAR(100));
INSERT INTO bike VALUES (801, 'free', 'note-bike-a'), (802, 'rented', 'note-bike-b');

-- The step `copy` stores the loaded notes here.
CREATE TABLE receipt (id INT PRIMARY KEY, note VARCHAR(1000));
