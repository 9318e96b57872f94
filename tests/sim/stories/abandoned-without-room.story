# advice: diagnose still advised --abandon-data after it, where no other node had room
seed 924
leads 1
cluster 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"0"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
power-off cluster0/w108 for-good
weft node drain cluster0/n0-4 --wait
follow 2
