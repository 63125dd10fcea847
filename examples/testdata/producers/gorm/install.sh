# Insert block 1 of "With a migration tool".
go run -mod=mod ./goose
# Insert block 3 of "With a migration tool".

go build -mod=mod -o produce .
