ALTER TABLE purchase ADD COLUMN total BIGINT;
UPDATE purchase SET total = amount * 100;
