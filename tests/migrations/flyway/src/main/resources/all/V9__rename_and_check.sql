ALTER TABLE customer RENAME COLUMN fax TO phone;
ALTER TABLE purchase ADD CONSTRAINT paid CHECK (amount >= 0);
