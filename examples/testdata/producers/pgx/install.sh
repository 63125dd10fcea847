# Insert block 1 of "Install the table".

go build -mod=mod -o produce .
