# settle: a job that had to run again and fitted nowhere was progressing for ever
seed 251
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"2"},"image":"app:done","name":"job","restart":"never"}]}}
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"constraints":{"labels":{"zone":"none"}},"env":{"V":"6"},"image":"app:done","name":"job","restart":"never"}]}}
weft rollback shop/app/job --wait
