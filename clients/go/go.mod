module atone.example/atone

go 1.22
