# hold: a version that was applied while the old instance stopped had no check
seed 2754
leads 1
cluster 1
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}]},{"env":{"V":"1"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
weft restart shop/app/db
sleep 1
docker push app:latest
weft restart shop/app/web
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"6"},"image":"app:latest","name":"web","ports":[{"name":"http","port":80}]},{"env":{"V":"4"},"image":"app:typo","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
sleep 10
docker push app:latest
weft restart shop/app/web
