CREATE TABLE payment (id INT PRIMARY KEY, item INT NOT NULL);
CREATE TABLE revenue (item INT PRIMARY KEY, paid INT NOT NULL);
INSERT INTO revenue SELECT generate_series(1, 50), 0;
