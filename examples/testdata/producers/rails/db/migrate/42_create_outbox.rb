# Insert block 1 of "Rails".
