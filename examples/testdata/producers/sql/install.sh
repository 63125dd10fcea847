# Insert block 2 of "With a migration tool".
go run -mod=mod ./migrate
# Insert block 3 of "With a migration tool".

go build -mod=mod -o produce .
