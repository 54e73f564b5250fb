ALTER TABLE purchase DROP COLUMN legacy;
