# exit: weft rollback shop/app/db --wait has exited with 0, but shop/app/db answers with {"V=4 app:slow 0000"} instead of Some("V=1 app:1 0000")
seed 251
leads 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"4"},"image":"app:slow","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"claimName":"data","mountPath":"/data","name":"data"}]}]}}
weft scale shop/app/db 3 --wait
weft rollback shop/app/db --wait
